// Packs items of 1 to 8 bits, as relaxc/plan/message_layout.py defines it.
//
// The width is split into powers of two, lowest first: 5 bits are a part of 1 bit and a part of 4. A part of p bits puts the
// items i, i + stride, i + 2 * stride, ... into byte i, p bits each.
#pragma once
#include "relaxrt/packed_bytes.h"

namespace relaxrt {

// Eight bytes that are shifted and masked at once.
typedef uint64_t __attribute__((aligned(1), may_alias)) eight_bytes;
constexpr int32_t EIGHT = 8;

constexpr uint64_t in_each_byte(int byte) { return uint64_t(byte) * 0x0101010101010101u; }

RELAXRT_INLINE uint64_t load_eight_bytes(const uint8_t* bytes) { return *reinterpret_cast<const eight_bytes*>(bytes); }

template <int part>
RELAXRT_INLINE void pack_part(const uint8_t* items, int32_t n, int shift, uint8_t* out) {
  constexpr int per_byte = 8 / part, mask = (1 << part) - 1;
  const int32_t stride = int32_t((int64_t(n) * part + 7) / 8);
  const int32_t whole = n - stride * (per_byte - 1);  // bytes that are full; negative if n is tiny
  const int32_t eights = whole > 0 ? whole / EIGHT : 0;
#pragma omp simd
  for (int32_t j = 0; j < eights; ++j) {
    uint64_t bytes = 0;
    for (int k = 0; k < per_byte; ++k)
      bytes |= (load_eight_bytes(items + EIGHT * j + k * stride) >> shift & in_each_byte(mask)) << k * part;
    reinterpret_cast<eight_bytes*>(out)[j] = bytes;
  }
  for (int32_t i = EIGHT * eights; i < stride; ++i) {
    unsigned byte = 0;
    for (int k = 0; k < per_byte && i + k * stride < n; ++k)
      byte |= unsigned(items[i + k * stride] >> shift & mask) << k * part;
    out[i] = uint8_t(byte);
  }
}

template <int part>
RELAXRT_INLINE void unpack_part(const uint8_t* in, int32_t n, int shift, uint8_t* items) {
  constexpr int per_byte = 8 / part, mask = (1 << part) - 1;
  const int32_t stride = int32_t((int64_t(n) * part + 7) / 8);
  const int32_t whole = n - stride * (per_byte - 1);
  const int32_t eights = whole > 0 ? whole / EIGHT : 0;
#pragma omp simd
  for (int32_t j = 0; j < eights; ++j) {
    const uint64_t bytes = load_eight_bytes(in + EIGHT * j);
    for (int k = 0; k < per_byte; ++k) {
      eight_bytes* const plane = reinterpret_cast<eight_bytes*>(items + EIGHT * j + k * stride);
      const uint64_t item = (bytes >> k * part & in_each_byte(mask)) << shift;
      *plane = shift ? *plane | item : item;
    }
  }
  for (int32_t i = EIGHT * eights; i < stride; ++i)
    for (int k = 0; k < per_byte && i + k * stride < n; ++k) {
      const uint8_t item = uint8_t((in[i] >> k * part & mask) << shift);
      items[i + k * stride] = shift ? uint8_t(items[i + k * stride] | item) : item;
    }
}

// Ignores the upper bits of each item.
template <int bits>
RELAXRT_SHARED void pack(const uint8_t* items, int32_t n, uint8_t* out) {
  int shift = 0;
  if constexpr (bits & 1) pack_part<1>(items, n, shift, out), out += packed_bytes<1>(n), shift += 1;
  if constexpr (bits & 2) pack_part<2>(items, n, shift, out), out += packed_bytes<2>(n), shift += 2;
  if constexpr (bits & 4) pack_part<4>(items, n, shift, out);
  if constexpr (bits & 8) pack_part<8>(items, n, shift, out);
}

template <int bits>
RELAXRT_SHARED void unpack(const uint8_t* in, int32_t n, uint8_t* items) {
  int shift = 0;
  if constexpr (bits & 1) unpack_part<1>(in, n, shift, items), in += packed_bytes<1>(n), shift += 1;
  if constexpr (bits & 2) unpack_part<2>(in, n, shift, items), in += packed_bytes<2>(n), shift += 2;
  if constexpr (bits & 4) unpack_part<4>(in, n, shift, items);
  if constexpr (bits & 8) unpack_part<8>(in, n, shift, items);
}

// The same for a whole block of N items. A short block can't afford a call and loops of a variable length.
constexpr int32_t SHORT_BLOCK = 64;

template <int bits, int32_t N>
constexpr bool is_short = N > 0 && N <= SHORT_BLOCK && (bits == 1 || bits == 2 || bits == 4) && N * bits % 64 == 0;

template <int bits, int32_t N>
RELAXRT_INLINE void pack_block(const uint8_t* items, int32_t n, uint8_t* out) {
  if constexpr (is_short<bits, N>)
    pack_part<bits>(items, N, 0, out);
  else
    pack<bits>(items, n, out);
}

// Stores 32 items at once. The loop that follows loads as many, and a load that spans several recent stores stalls.
template <int bits, int32_t N>
RELAXRT_INLINE void unpack_block(const uint8_t* in, int32_t n, uint8_t* items) {
  if constexpr (is_short<bits, N> && N % 32 == 0) {
    typedef uint64_t four_words __attribute__((vector_size(32), aligned(1), may_alias));
    constexpr int32_t words = N * bits / 64;
    const auto word = [in](int32_t w) { return load_eight_bytes(in + EIGHT * (w % words)) >> w / words * bits; };
    for (int32_t w = 0; w < N / EIGHT; w += 4)
      *reinterpret_cast<four_words*>(items + EIGHT * w) =
          four_words{word(w), word(w + 1), word(w + 2), word(w + 3)} & in_each_byte((1 << bits) - 1);
  } else {
    unpack<bits>(in, n, items);
  }
}

}  // namespace relaxrt
