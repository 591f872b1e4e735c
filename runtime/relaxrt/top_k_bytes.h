// The size of a top-k field, as relaxc/plan/message_layout.py defines it.
#pragma once
#include "relaxrt/inline.h"
#include "relaxrt/integers.h"

namespace relaxrt {

// The number of elements that a field keeps of n. `part` is a number, or a share below 1.
RELAXRT_INLINE int64_t top_k_count(double part, int64_t n) {
  double wanted = part;
  if (part < 1) {
    wanted = RELAXRT_C(nearbyint)(part * double(n));
    if (wanted < 1) wanted = 1;
  }
  return wanted < double(n) ? int64_t(wanted) : n;
}

// The positions of the elements are two strings of bits: the lowest bits of each position, and then a 1 for each position.
struct position_strings {
  int32_t low_bits;  // of each position
  int64_t low_bytes, high_bytes;
};

RELAXRT_INLINE position_strings positions_of(int64_t k, int64_t n) {
  if (k == 0) return {0, 0, 0};
  int32_t low = 0;
  while (n / k >> (low + 1)) ++low;
  return {low, (k * low + 7) / 8, (k + ((n - 1) >> low) + 7) / 8};
}

RELAXRT_INLINE int64_t position_bytes(int64_t k, int64_t n) {
  const position_strings strings = positions_of(k, n);
  return strings.low_bytes + strings.high_bytes;
}

template <class Real>
RELAXRT_INLINE int64_t top_k_bytes(double part, int64_t n) {
  const int64_t k = top_k_count(part, n);
  return position_bytes(k, n) + k * int64_t(sizeof(Real));
}

// The same if a codec encodes the values. `value_bytes` returns the size of its message for k elements.
template <class ValueBytes>
RELAXRT_INLINE int64_t top_k_bytes(double part, int64_t n, ValueBytes value_bytes) {
  const int64_t k = top_k_count(part, n);
  return position_bytes(k, n) + value_bytes(k);
}

}  // namespace relaxrt
