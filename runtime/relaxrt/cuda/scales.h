// Reads the scales of `equilibrate` for the elements of a thread.
#pragma once
#include "relaxrt/cuda/elements.h"
#include "relaxrt/scales.h"

namespace relaxrt {

// Carries the overflow of a row or column number `digit`, which is at most 2^30 too large. Returns the carry.
// A GPU has no division, and emulates one of 32 bits much faster than one of 64 bits.
RELAXRT_INLINE uint32_t carry(int64_t& digit, int64_t size) {
  const uint32_t over = uint32_t(digit - size), small_size = size < 1 << 30 ? uint32_t(size) : 1u << 30;
  digit = over % small_size;
  return 1 + over / small_size;
}

// Goes `elements` further, also across rows and matrices.
RELAXRT_INLINE void skip(place& at, int32_t elements) {
  if ((at.column += elements) < at.sizes.columns) return;
  if ((at.row += carry(at.column, at.sizes.columns)) < at.sizes.rows) return;
  at.scales += carry(at.row, at.sizes.rows) * at.sizes.stride;
}

// Whether each run from `position` on lies within a row. Whole tiles need that.
template <int RUN>
RELAXRT_INLINE bool has_runs_in_rows(const stack& sizes, uint64_t position) {
  return (uint64_t(sizes.columns) | (position + uint64_t(sizes.shift))) % RUN == 0;
}

// Writes the scales of a tile, whose first element is `at`. Elements after the block's end get the scale 0.
template <class Tile>
RELAXRT_INLINE void read_scales(const Tile& tile, place at, uint16_t (&of_rows)[Tile::EACH], uint16_t (&of_columns)[Tile::EACH]) {
#pragma unroll
  for (int run = 0; run < Tile::EACH; run += Tile::RUN, skip(at, Tile::STEP)) {
    if (Tile::IS_WHOLE || (tile.has(Tile::RUN - 1) && at.column + Tile::RUN <= at.sizes.columns)) {
#pragma unroll
      for (int j = 0; j < Tile::RUN; ++j) of_rows[run + j] = scale_of_row(at), of_columns[run + j] = scales_of_columns(at)[j];
      continue;
    }
    place next = at;
#pragma unroll
    for (int j = run; j < run + Tile::RUN; ++j, advance(next, 1)) {
      of_rows[j] = tile.has(j) ? scale_of_row(next) : uint16_t(0);
      of_columns[j] = tile.has(j) ? *scales_of_columns(next) : uint16_t(0);
    }
  }
}

}  // namespace relaxrt
