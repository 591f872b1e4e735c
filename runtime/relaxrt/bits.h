// Converts floats to their bits and back, and defines types for unaligned addresses. C headers are avoided, since <cmath> alone
// takes a third of a second to compile.
#pragma once
#include "relaxrt/inline.h"
#include "relaxrt/integers.h"

namespace relaxrt {

#ifndef __CUDACC__
typedef float __attribute__((aligned(1), may_alias)) unaligned_float;
typedef double __attribute__((aligned(1), may_alias)) unaligned_double;
typedef uint16_t __attribute__((aligned(1), may_alias)) unaligned_uint16;

template <class Real>
struct unaligned;
template <>
struct unaligned<float> {
  typedef unaligned_float type;
};
template <>
struct unaligned<double> {
  typedef unaligned_double type;
};

RELAXRT_INLINE int32_t bits_of(float v) {
  int32_t b;
  __builtin_memcpy(&b, &v, sizeof b);
  return b;
}

RELAXRT_INLINE int64_t bits_of(double v) {
  int64_t b;
  __builtin_memcpy(&b, &v, sizeof b);
  return b;
}

RELAXRT_INLINE float from_bits(int32_t b) {
  float v;
  __builtin_memcpy(&v, &b, sizeof v);
  return v;
}

RELAXRT_INLINE double from_bits(int64_t b) {
  double v;
  __builtin_memcpy(&v, &b, sizeof v);
  return v;
}

template <class Real>
RELAXRT_INLINE Real infinity() {
  return Real(__builtin_inf());
}

// The NaN of messages: quiet, without sign and payload. Processors make different ones.
template <class Real>
RELAXRT_INLINE Real nan() {
  return Real(__builtin_nan(""));
}
#else
RELAXRT_INLINE int32_t bits_of(float v) { return __float_as_int(v); }
RELAXRT_INLINE int64_t bits_of(double v) { return __double_as_longlong(v); }
RELAXRT_INLINE float from_bits(int32_t b) { return __int_as_float(b); }
RELAXRT_INLINE double from_bits(int64_t b) { return __longlong_as_double(b); }

// Made from bits, since conversions and arithmetic of a GPU would change the NaN.
template <class Real>
RELAXRT_INLINE Real infinity();
template <>
__device__ __forceinline__ float infinity<float>() {
  return from_bits(int32_t(0x7F800000));
}
template <>
__device__ __forceinline__ double infinity<double>() {
  return from_bits(int64_t(0x7FF0000000000000));
}

template <class Real>
RELAXRT_INLINE Real nan();
template <>
__device__ __forceinline__ float nan<float>() {
  return from_bits(int32_t(0x7FC00000));
}
template <>
__device__ __forceinline__ double nan<double>() {
  return from_bits(int64_t(0x7FF8000000000000));
}
#endif

// `is_negative` is 0 or 1.
RELAXRT_INLINE float with_sign(float magnitude, uint32_t is_negative) {
  return from_bits(bits_of(magnitude) | int32_t(is_negative << 31));
}

template <class Real>
RELAXRT_INLINE Real canonical_nan(Real v) {
  return v == v ? v : nan<Real>();
}

}  // namespace relaxrt
