// Packs items of 1 to 8 bits, with the layout of relaxrt/cpu/pack.h. Byte i of a part has the items i, i + stride, i + 2 *
// stride and so on, each in a plane of bits.
//
// When a message is unpacked, each thread reads the bytes of its own elements. When one is packed, the threads of a group write
// it from scratch that has a byte for each item. For a whole block, n is a constant, and so are the strides.
#pragma once
#include "relaxrt/cuda/elements.h"
#include "relaxrt/cuda/reduce.h"
#include "relaxrt/packed_bytes.h"

namespace relaxrt {

template <int part>
RELAXRT_INLINE int32_t plane_bytes(int32_t n) {
  return int32_t((int64_t(n) * part + 7) / 8);
}

// The lowest bits of each byte of a word.
template <int part>
RELAXRT_INLINE uint32_t part_mask() {
  return 0x01010101u * ((1u << part) - 1);
}

template <int part>
RELAXRT_INLINE uint32_t part_of(const uint8_t* in, int32_t n, uint32_t i) {
  const uint32_t stride = uint32_t(plane_bytes<part>(n));
  return uint32_t(in[i % stride]) >> i / stride * part & ((1u << part) - 1);
}

// Item i of n.
template <int bits>
RELAXRT_INLINE uint32_t item_of(const uint8_t* in, int32_t n, int32_t i) {
  uint32_t item = 0;
  if constexpr (bits & 1) item |= part_of<1>(in, n, i), in += packed_bytes<1>(n);
  if constexpr (bits & 2) item |= part_of<2>(in, n, i) << (bits & 1), in += packed_bytes<2>(n);
  if constexpr (bits & 4) item |= part_of<4>(in, n, i) << (bits & 3);
  return item;
}

// The items of a tile, which have fewer than 8 bits. Items after the block's end are 0.
template <int bits, class Tile>
RELAXRT_INLINE void unpack(const Tile& tile, const uint8_t* in, uint8_t (&items)[Tile::EACH]) {
#pragma unroll
  for (int j = 0; j < Tile::EACH; ++j) items[j] = tile.has(j) ? uint8_t(item_of<bits>(in, tile.n, tile.index(j))) : uint8_t(0);
}

// A field that has one item for a block.
template <int bits>
RELAXRT_INLINE uint8_t unpack_one(const uint8_t* in) {
  unsigned item = 0;
  int shift = 0;
  if constexpr (bits & 1) item |= (*in++ & 1u) << shift, shift += 1;
  if constexpr (bits & 2) item |= (*in++ & 3u) << shift, shift += 2;
  if constexpr (bits & 4) item |= (*in++ & 15u) << shift;
  if constexpr (bits & 8) item = *in;
  return uint8_t(item);
}

template <int bits>
RELAXRT_INLINE void pack_one(uint8_t* out, uint8_t level) {
  const unsigned item = level;
  int shift = 0;
  if constexpr (bits & 1) *out++ = uint8_t(item >> shift & 1u), shift += 1;
  if constexpr (bits & 2) *out++ = uint8_t(item >> shift & 3u), shift += 2;
  if constexpr (bits & 4) *out++ = uint8_t(item >> shift & 15u);
  if constexpr (bits & 8) *out = level;
}

template <int part>
RELAXRT_INLINE uint8_t packed_byte(const uint8_t* items, int32_t n, int32_t stride, int shift, int32_t i) {
  unsigned byte = 0;
#pragma unroll
  for (int32_t k = 0; k < 8 / part; ++k)
    if (i + k * stride < n) byte |= (unsigned(items[i + k * stride]) >> shift & ((1u << part) - 1)) << k * part;
  return uint8_t(byte);
}

template <int THREADS, int part>
RELAXRT_INLINE void pack_part(const uint8_t* items, int32_t n, int shift, uint8_t* out) {
  constexpr int32_t planes = 8 / part;
  const int32_t stride = plane_bytes<part>(n);
  if (n % (4 * planes) != 0) {
    for (int32_t i = thread_in_group<THREADS>(); i < stride; i += THREADS) out[i] = packed_byte<part>(items, n, stride, shift, i);
    return;
  }
  for (int32_t i = thread_in_group<THREADS>() * 4; i < stride; i += THREADS * 4) {
    uint32_t word = 0;
#pragma unroll
    for (int32_t k = 0; k < planes; ++k)
      word |= (*reinterpret_cast<const uint32_t*>(items + i + k * stride) >> shift & part_mask<part>()) << k * part;
    write(out + i, word);
  }
}

// Packs n items. Fields of 8 bits are stored directly, without scratch.
template <int THREADS, int bits>
RELAXRT_INLINE void pack(const uint8_t* items, int32_t n, uint8_t* out) {
  if constexpr (bits & 1) pack_part<THREADS, 1>(items, n, 0, out), out += packed_bytes<1>(n);
  if constexpr (bits & 2) pack_part<THREADS, 2>(items, n, bits & 1, out), out += packed_bytes<2>(n);
  if constexpr (bits & 4) pack_part<THREADS, 4>(items, n, bits & 3, out);
}

}  // namespace relaxrt
