// Masks with a bit for each of 64 elements, and small tables. Each function has a version for recent x86 processors and one for all others.
#pragma once
#include "relaxrt/bits.h"
#include "relaxrt/cpu/pack.h"

namespace relaxrt {

constexpr int32_t MASK_BITS = 64;
constexpr uint64_t LAST_BIT = uint64_t(1) << 63;

RELAXRT_INLINE int32_t count_ones(uint64_t mask) { return __builtin_popcountll(mask); }
RELAXRT_INLINE int32_t first_one(uint64_t mask) { return __builtin_ctzll(mask); }

// A mask of the first `count` elements. `count` is above 0.
RELAXRT_INLINE uint64_t first_bits(int32_t count) { return count < MASK_BITS ? (uint64_t(1) << count) - 1 : ~uint64_t(0); }

// Zen 1 and Zen 2 have these instructions, but run them more slowly than the loops below.
#if defined(__BMI2__) && !defined(__znver1__) && !defined(__znver2__)
// Moves the bits that `mask` selects to the lowest places.
RELAXRT_INLINE uint64_t extract_bits(uint64_t bits, uint64_t mask) { return __builtin_ia32_pext_di(bits, mask); }
// Moves the lowest bits to the places that `mask` selects.
RELAXRT_INLINE uint64_t deposit_bits(uint64_t bits, uint64_t mask) { return __builtin_ia32_pdep_di(bits, mask); }
#else
RELAXRT_INLINE uint64_t extract_bits(uint64_t bits, uint64_t mask) {
  uint64_t extracted = 0;
  for (int32_t place = 0; mask; mask &= mask - 1, ++place) extracted |= (bits >> first_one(mask) & 1) << place;
  return extracted;
}
RELAXRT_INLINE uint64_t deposit_bits(uint64_t bits, uint64_t mask) {
  uint64_t deposited = 0;
  for (; mask; mask &= mask - 1, bits >>= 1) deposited |= (bits & 1) << first_one(mask);
  return deposited;
}
#endif

#ifdef __AVX2__
typedef char byte_vector __attribute__((vector_size(32), aligned(1), may_alias));
typedef uint64_t word_vector __attribute__((vector_size(32)));

// The mask of the bytes that are above `limit`. The bytes and the limit are below 128.
RELAXRT_INLINE uint64_t mask_above(const uint8_t* bytes, int32_t limit) {
  const byte_vector* const halves = reinterpret_cast<const byte_vector*>(bytes);
  const auto half = [&](int32_t h) { return uint32_t(__builtin_ia32_pmovmskb256(byte_vector(halves[h] > char(limit)))); };
  return half(0) | uint64_t(half(1)) << 32;
}

// Adds 1 to the bytes that `mask` selects.
RELAXRT_INLINE void increment_masked(uint8_t* bytes, uint64_t mask) {
  const byte_vector copies = byte_vector(word_vector{} + mask), own_bit = byte_vector(word_vector{} + 0x8040201008040201u);
  for (int32_t h = 0; h < 2; ++h) {
    const word_vector own_byte = {in_each_byte(4 * h), in_each_byte(4 * h + 1), in_each_byte(4 * h + 2), in_each_byte(4 * h + 3)};
    const byte_vector is_selected = byte_vector((__builtin_ia32_pshufb256(copies, byte_vector(own_byte)) & own_bit) == own_bit);
    reinterpret_cast<byte_vector*>(bytes)[h] -= is_selected;  // true is -1
  }
}

// Sets 8 elements to table[index % 8], negated where `is_negative` is 1.
template <class Real>
RELAXRT_INLINE void look_up_eight(const float (&table)[EIGHT], const uint8_t* indices, const uint8_t* is_negative, Real* out) {
  typedef float floats __attribute__((vector_size(32), aligned(1), may_alias));
  typedef int32_t integers __attribute__((vector_size(32)));
  typedef Real reals __attribute__((vector_size(EIGHT * sizeof(Real)), aligned(1), may_alias));
  // Each byte goes to the lowest and to the highest byte of its element: the index to the one, and the sign to the other.
  const word_vector spread = {0x0100000100000000, 0x0300000302000002, 0x0500000504000004, 0x0700000706000006};
  const uint64_t bytes = load_eight_bytes(indices) | load_eight_bytes(is_negative) << 7;
  const integers both = integers(__builtin_ia32_pshufb256(byte_vector(word_vector{} + bytes), byte_vector(spread)));
  const integers magnitudes = integers(__builtin_ia32_permvarsf256(*reinterpret_cast<const floats*>(table), both));
  *reinterpret_cast<reals*>(out) = __builtin_convertvector(floats(magnitudes | (both & INT32_MIN)), reals);
}
#else
RELAXRT_INLINE uint64_t mask_above(const uint8_t* bytes, int32_t limit) {
  uint64_t mask = 0;
  for (int32_t i = 0; i < MASK_BITS; i += EIGHT) {
    const uint64_t high_bits = (load_eight_bytes(bytes + i) + in_each_byte(127 - limit)) & in_each_byte(128);
    mask |= (high_bits * 0x0002040810204081u >> 56) << i;  // the product has the eight high bits in its last byte
  }
  return mask;
}
RELAXRT_INLINE void increment_masked(uint8_t* bytes, uint64_t mask) {
  for (int32_t i = 0; i < MASK_BITS; i += EIGHT) {
    const uint64_t own_bits = in_each_byte(int(mask >> i & 255)) & 0x8040201008040201u;
    *reinterpret_cast<eight_bytes*>(bytes + i) += (own_bits + in_each_byte(127)) >> 7 & in_each_byte(1);
  }
}
template <class Real>
RELAXRT_INLINE void look_up_eight(const float (&table)[EIGHT], const uint8_t* indices, const uint8_t* is_negative, Real* out) {
  for (int32_t i = 0; i < EIGHT; ++i) out[i] = Real(with_sign(table[indices[i] % EIGHT], is_negative[i]));
}
#endif

}  // namespace relaxrt
