// Sums over a block, in the order that relaxc/plan/message_layout.py defines.
#pragma once
#include "relaxrt/reduction.h"

namespace relaxrt {

template <int32_t half = LANES / 2, class Real>
RELAXRT_INLINE Real sum_lanes(Real* lanes) {
#pragma omp simd
  for (int32_t l = 0; l < half; ++l) lanes[l] += lanes[l + half];
  if constexpr (half > 1)
    return sum_lanes<half / 2>(lanes);
  else
    return lanes[0];
}

}  // namespace relaxrt
