// The size of packed items of 1 to 8 bits, as relaxc/plan/message_layout.py defines it.
#pragma once
#include "relaxrt/inline.h"
#include "relaxrt/integers.h"

namespace relaxrt {

template <int bits>
RELAXRT_INLINE int64_t packed_bytes(int32_t items) {
  const int64_t n = items;
  return (n * (bits & 1) + 7) / 8 + (n * (bits & 2) + 7) / 8 + (n * (bits & 4) + 7) / 8 + n * (bits & 8) / 8;
}

}  // namespace relaxrt
