// Converts arrays of f16 to and from the arithmetic type, eight elements at a time if the processor has F16C.
// The instructions are written in assembly: compilers drop their x86 builtins, and <immintrin.h> is slow to compile.
#pragma once
#include "relaxrt/convert.h"

namespace relaxrt {

#if defined(__F16C__) && defined(__GNUC__)
typedef float float8 __attribute__((vector_size(32)));
typedef short short8 __attribute__((vector_size(16)));

RELAXRT_INLINE int32_t write_f16_eights(const float* in, int32_t n, uint8_t* out) {
  int32_t i = 0;
  for (; i + 8 <= n; i += 8) {
    float8 v;
    __builtin_memcpy(&v, in + i, sizeof v);
    v = v == v ? v : float8{} + nan<float>();
    short8 h;
    __asm__("vcvtps2ph $0, %1, %0" : "=x"(h) : "x"(v));  // 0 rounds to the nearest
    __builtin_memcpy(out + 2 * i, &h, sizeof h);
  }
  return i;
}

RELAXRT_INLINE int32_t read_f16_eights(const uint8_t* in, int32_t n, float* out) {
  int32_t i = 0;
  for (; i + 8 <= n; i += 8) {
    short8 h;
    __builtin_memcpy(&h, in + 2 * i, sizeof h);
    float8 v;
    __asm__("vcvtph2ps %1, %0" : "=x"(v) : "x"(h));
    __builtin_memcpy(out + i, &v, sizeof v);
  }
  return i;
}
#else
RELAXRT_INLINE int32_t write_f16_eights(const float*, int32_t, uint8_t*) { return 0; }
RELAXRT_INLINE int32_t read_f16_eights(const uint8_t*, int32_t, float*) { return 0; }
#endif
RELAXRT_INLINE int32_t write_f16_eights(const double*, int32_t, uint8_t*) { return 0; }
RELAXRT_INLINE int32_t read_f16_eights(const uint8_t*, int32_t, double*) { return 0; }

// `out` and `in` of f16 may have any address.
template <class Real>
RELAXRT_SHARED void write_f16(const Real* in, int32_t n, uint8_t* out) {
  unaligned_uint16* const items = reinterpret_cast<unaligned_uint16*>(out);
  const int32_t done = write_f16_eights(in, n, out);
#pragma omp simd
  for (int32_t i = done; i < n; ++i) items[i] = f16_bits(in[i]);
}

template <class Real>
RELAXRT_SHARED void read_f16(const uint8_t* in, int32_t n, Real* out) {
  const unaligned_uint16* const items = reinterpret_cast<const unaligned_uint16*>(in);
  const int32_t done = read_f16_eights(in, n, out);
#pragma omp simd
  for (int32_t i = done; i < n; ++i) out[i] = Real(f16_value(items[i]));
}

}  // namespace relaxrt
