// The size of a fitted field, as relaxc/plan/message_layout.py defines it.
#pragma once
#include "relaxrt/inline.h"
#include "relaxrt/integers.h"

namespace relaxrt {

constexpr int32_t FITTED_HEADER_BYTES = 8;

// The bytes of n elements with `rate` bits for each.
RELAXRT_INLINE int64_t fitted_bytes(double rate, int64_t n) {
  return FITTED_HEADER_BYTES + 8 * int64_t(RELAXRT_C(ceil)(rate * double(n) / 64));
}

}  // namespace relaxrt
