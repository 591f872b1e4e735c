// Finds the scales of `equilibrate` for the elements of a gradient. relaxc/compiler/reference/equilibration.py defines their use.
//
// The scales of a parameter are powers of two in bf16: for each matrix, one for each row, and then one for each column.
#pragma once
#include "relaxrt/bits.h"

namespace relaxrt {

// The matrices of a parameter. `stack_operand` in relaxc/plan/equilibration.py gives the fields.
struct stack {
  int64_t rows, columns;
  int64_t stride;  // the distance between the scales of two matrices; 0 if all have the same scales
  int64_t shift;   // added to `segment.first` to get the position in the stack
  uint64_t elements;                  // of one matrix
  uint64_t multiplier, dropped_bits;  // position / columns is position * multiplier >> (32 + dropped_bits), for 31 bits
};

// An element of a stack, with the scales of its matrix.
struct place {
  stack sizes;
  const uint16_t* scales;
  int64_t row, column;
};

// Returns the row and column of an element. `position` has the same origin as `segment.first`.
RELAXRT_INLINE place place_of(const stack& sizes, const uint16_t* scales, uint64_t position) {
  const uint64_t element = position + uint64_t(sizes.shift), rows = uint64_t(sizes.rows), columns = uint64_t(sizes.columns);
  const uint64_t row = element / columns, matrix = row < rows ? 0 : row / rows;
  return {sizes, scales + int64_t(matrix) * sizes.stride, int64_t(row - matrix * rows), int64_t(element - row * columns)};
}

RELAXRT_INLINE uint16_t scale_of_row(const place& at) { return at.scales[at.row]; }
// The scales of the element's column, and of the further columns.
RELAXRT_INLINE const uint16_t* scales_of_columns(const place& at) { return at.scales + at.sizes.rows + at.column; }

// Goes `elements` further, but not beyond the start of the next row.
RELAXRT_INLINE void advance(place& at, int32_t elements) {
  if ((at.column += elements) < at.sizes.columns) return;
  at.column = 0;
  if (++at.row < at.sizes.rows) return;
  at.row = 0;
  at.scales += at.sizes.stride;
}

// 1 / v for a power of two, without a division. Both must be normal numbers.
RELAXRT_INLINE float reciprocal(float v) { return from_bits(int32_t(0x7F000000u - uint32_t(bits_of(v)))); }
RELAXRT_INLINE double reciprocal(double v) { return double(reciprocal(float(v))); }

}  // namespace relaxrt
