// Reads the scales of `equilibrate` for the elements of a thread.
#pragma once
#include "relaxrt/cuda/elements.h"
#include "relaxrt/scales.h"

namespace relaxrt {

// A codec block in the matrix of its first element. A GPU has no division, and needs several instructions for each operation on
// 64 bits. So whole tiles find their rows with a multiplication, from a position of 31 bits.
struct block_in_matrix {
  const stack& sizes;
  const uint16_t* scales;
  uint32_t first;
  bool suits_whole_tiles;  // the block ends in this matrix, its positions have 31 bits, and each of its runs lies within a row
};

// `position` has the same origin as `segment.first`.
template <int BLOCK, int RUN>
RELAXRT_INLINE block_in_matrix find_block(const stack& sizes, const uint16_t* scales, uint64_t position) {
  uint64_t first = position + uint64_t(sizes.shift);
  if (first >= sizes.elements) scales += int64_t(first / sizes.elements) * sizes.stride, first %= sizes.elements;
  const bool is_inside = first + BLOCK <= sizes.elements && first + BLOCK <= 1u << 31;
  return {sizes, scales, uint32_t(first), is_inside & ((uint32_t(sizes.columns) | uint32_t(first)) % RUN == 0)};
}

// Writes the scales of a whole tile.
template <class Tile>
RELAXRT_INLINE void read_scales(const Tile& tile, const block_in_matrix& block, uint16_t (&of_rows)[Tile::EACH],
                                uint16_t (&of_columns)[Tile::EACH]) {
  const stack& sizes = block.sizes;
  const uint32_t first = block.first + uint32_t(tile.first), first_column = uint32_t(sizes.rows) + first;
#pragma unroll
  for (int run = 0; run < Tile::EACH; run += Tile::RUN) {
    const uint32_t further = run / Tile::RUN * Tile::STEP;
    const uint32_t row = __umulhi(first + further, uint32_t(sizes.multiplier)) >> uint32_t(sizes.dropped_bits);
    const uint16_t* const columns = block.scales + int32_t(first_column - row * uint32_t(sizes.columns)) + further;
#pragma unroll
    for (int j = 0; j < Tile::RUN; ++j) of_rows[run + j] = block.scales[row], of_columns[run + j] = columns[j];
  }
}

// Writes the scales of any other tile, which has one run and begins at `at`. Elements after the block's end get the scale 0.
template <class Tile>
RELAXRT_INLINE void read_scales(const Tile& tile, place at, uint16_t (&of_rows)[Tile::RUN], uint16_t (&of_columns)[Tile::RUN]) {
  if (tile.has(Tile::RUN - 1) && at.column + Tile::RUN <= at.sizes.columns) {
#pragma unroll
    for (int j = 0; j < Tile::RUN; ++j) of_rows[j] = scale_of_row(at), of_columns[j] = scales_of_columns(at)[j];
    return;
  }
#pragma unroll
  for (int j = 0; j < Tile::RUN; ++j, advance(at, 1)) {
    of_rows[j] = tile.has(j) ? scale_of_row(at) : uint16_t(0);
    of_columns[j] = tile.has(j) ? *scales_of_columns(at) : uint16_t(0);
  }
}

}  // namespace relaxrt
