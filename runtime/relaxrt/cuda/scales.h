// Reads the scales of `equilibrate` for the neighbouring elements of a thread.
#pragma once
#include "relaxrt/scales.h"

namespace relaxrt {

// Writes the scales of at most `left` elements from `at` on. Further elements get the scale 0.
template <int COUNT>
RELAXRT_INLINE void read_scales(place at, int32_t left, uint16_t (&of_rows)[COUNT], uint16_t (&of_columns)[COUNT]) {
  if (left >= COUNT && at.column + COUNT <= at.sizes.columns) {  // Most runs lie within a row.
#pragma unroll
    for (int j = 0; j < COUNT; ++j) of_rows[j] = scale_of_row(at), of_columns[j] = scales_of_columns(at)[j];
    return;
  }
#pragma unroll
  for (int j = 0; j < COUNT; ++j, advance(at, 1)) {
    of_rows[j] = j < left ? scale_of_row(at) : uint16_t(0);
    of_columns[j] = j < left ? *scales_of_columns(at) : uint16_t(0);
  }
}

}  // namespace relaxrt
