// Reductions over the group of THREADS threads that works on a codec block. A group is several warps or a part of one warp, and
// THREADS is a power of two. Each warp stores the result of its part of the group in shared memory. After a barrier all threads
// of the group combine these results.
#pragma once
#include "relaxrt/arithmetic.h"
#include "relaxrt/reduction.h"

namespace relaxrt {

constexpr uint32_t WHOLE_WARP = 0xFFFFFFFFu;

RELAXRT_INLINE int32_t lane() { return int32_t(threadIdx.x % LANES); }
RELAXRT_INLINE int32_t warp() { return int32_t(threadIdx.x / LANES); }

template <int THREADS>
RELAXRT_INLINE int32_t thread_in_group() {
  return int32_t(threadIdx.x % THREADS);
}

// The number of lanes that a group has in one warp.
template <int THREADS>
constexpr int32_t GROUP_LANES = THREADS < LANES ? THREADS : LANES;

// Lets one thread of the group in each warp store `v`.
template <int THREADS, class Item>
RELAXRT_INLINE void store_part(Item v, Item* parts) {
  if (lane() % GROUP_LANES<THREADS> == 0) parts[thread_in_group<THREADS>() / LANES] = v;
}

template <bool LARGEST>
RELAXRT_INLINE int32_t extreme(int32_t a, int32_t b) {
  return (LARGEST ? b > a : b < a) ? b : a;
}
// These take one instruction. `guard` hides what they do with NaN and with the sign of zero.
template <bool LARGEST>
RELAXRT_INLINE float extreme(float a, float b) {
  return LARGEST ? RELAXRT_C(fmaxf)(a, b) : RELAXRT_C(fminf)(a, b);
}
template <bool LARGEST>
RELAXRT_INLINE double extreme(double a, double b) {
  return LARGEST ? RELAXRT_C(fmax)(a, b) : RELAXRT_C(fmin)(a, b);
}

template <int THREADS, bool LARGEST, class Real>
RELAXRT_INLINE void store_warp_extreme(Real v, Real* parts) {
#pragma unroll
  for (int32_t half = GROUP_LANES<THREADS> / 2; half > 0; half /= 2) v = extreme<LARGEST>(v, __shfl_xor_sync(WHOLE_WARP, v, half));
  store_part<THREADS>(v, parts);
}

template <int WARPS, bool LARGEST, class Real>
RELAXRT_INLINE Real block_extreme(const Real* parts) {
  Real v = parts[0];
#pragma unroll
  for (int w = 1; w < WARPS; ++w) v = extreme<LARGEST>(v, parts[w]);
  return v;
}

template <int THREADS>
RELAXRT_INLINE void store_warp_any(bool v, int32_t* parts) {
  const uint32_t from_this_lane = __ballot_sync(WHOLE_WARP, v) >> lane();
  store_part<THREADS>(int32_t(from_this_lane << (LANES - GROUP_LANES<THREADS>) != 0), parts);
}

template <int WARPS>
RELAXRT_INLINE bool block_any(const int32_t* parts) {
  int32_t any = parts[0];
#pragma unroll
  for (int w = 1; w < WARPS; ++w) any |= parts[w];
  return any != 0;
}

// The sum of v over the lanes before this one.
RELAXRT_INLINE int32_t sum_before(int32_t v) {
  int32_t sum = v;
#pragma unroll
  for (int32_t step = 1; step < LANES; step *= 2) {
    const int32_t other = __shfl_up_sync(WHOLE_WARP, sum, step);
    if (lane() >= step) sum += other;
  }
  return sum - v;
}

template <class Real>
RELAXRT_INLINE Real element_of(Real* elements, int32_t i) {
  return elements[i];
}
template <class Real>
RELAXRT_INLINE Real element_of(Real equal_elements, int32_t) {
  return equal_elements;
}

constexpr int OF_SQUARES = 1, OF_FINITE_SQUARES = 2;

// Stores the sum of n elements, which are an array or one number for all. The order of a sum is fixed, so that all processors
// get the same result. The threads of a group in one warp compute it alone, and share its LANES partial sums.
template <int THREADS, int SQUARES = 0, class Elements, class Real>
RELAXRT_INLINE void store_sum(Elements elements, int32_t n, Real* sum) {
  constexpr int32_t WIDTH = GROUP_LANES<THREADS>, EACH = LANES / WIDTH;
  Real own[EACH] = {};
#pragma unroll(EACH == 1 ? 16 : 1)
  for (int32_t first = 0; first < n; first += LANES)
#pragma unroll
    for (int32_t k = 0; k < EACH; ++k)
      if (const int32_t i = first + k * WIDTH + int32_t(threadIdx.x % WIDTH); n % LANES == 0 || i < n) {  // no test in whole blocks
        const Real element = element_of(elements, i);
        own[k] += SQUARES == OF_FINITE_SQUARES ? square_of_finite(element) : SQUARES ? element * element : element;
      }
#pragma unroll
  for (int32_t half = EACH / 2; half > 0; half /= 2)
#pragma unroll
    for (int32_t k = 0; k < EACH / 2; ++k)
      if (k < half) own[k] += own[k + half];
#pragma unroll
  for (int32_t half = WIDTH / 2; half > 0; half /= 2) own[0] += __shfl_down_sync(WHOLE_WARP, own[0], half);
  if (lane() % WIDTH == 0) *sum = own[0];
}

}  // namespace relaxrt
