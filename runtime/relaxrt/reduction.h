// The code that reductions on the CPU and in CUDA share.
#pragma once
#include "relaxrt/bits.h"

namespace relaxrt {

// A sum has 32 partial sums, which are added in a fixed order: relaxc/plan/message_layout.py.
constexpr int32_t LANES = 32;

// The result of a minimum or maximum `v`. It does not depend on the order of the elements: NaN if any element is NaN, and +0
// for both zeros.
template <class Real>
RELAXRT_INLINE Real guard(bool any_nan, Real v) {
  return any_nan ? nan<Real>() : v + Real(0);
}

}  // namespace relaxrt
