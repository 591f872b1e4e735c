// The orthonormal cosine transform of a block, computed by all its threads. It matches relaxrt/cpu/dct.h.
#pragma once
#include "relaxrt/cosine.h"

namespace relaxrt {

// The matrix of the transform. Element (k, j) depends only on (2 j + 1) k modulo 4 * length, except in row k = 0.
template <class Real, int32_t SIDE>
struct dct_table {
  Real others[4 * SIDE];
  Real first;
  int32_t length;
};

// The matrix for columns, and the one for rows.
template <class Real, int32_t SIDE>
struct dct_tables {
  dct_table<Real, SIDE> columns, rows;
};

// Not inlined, since the code is long and a table has few elements.
RELAXRT_SHARED double cosine_of(int32_t turn, int32_t length) { return cosine(turn, length); }

template <int THREADS, class Real, int32_t SIDE>
RELAXRT_INLINE void fill(dct_table<Real, SIDE>& table, int32_t length) {
  const double first = sqrt(1.0 / double(length)), other = sqrt(2.0 / double(length));
  for (int32_t t = int32_t(threadIdx.x); t < 4 * length; t += THREADS) table.others[t] = Real(other * cosine_of(t, length));
  if (threadIdx.x == 0) table.first = Real(first * cosine_of(0, length)), table.length = length;
}

template <class Real, int32_t SIDE>
RELAXRT_INLINE Real coefficient(const dct_table<Real, SIDE>& table, int32_t k, int32_t j) {
  return k ? table.others[(2 * j + 1) * k % (4 * table.length)] : table.first;
}

// Each result is a sum in ascending order that starts at +0. The inverse transforms columns first, the other rows.
template <int THREADS, bool INVERSE, class Real, int32_t SIDE>
RELAXRT_INLINE void transform_matrix(const Real* in, const dct_tables<Real, SIDE>& tables, Real* room, Real* out) {
  const int32_t height = tables.columns.length, width = tables.rows.length;
  for (int32_t e = int32_t(threadIdx.x); e < height * width; e += THREADS) {
    const int32_t r = e / width, c = e % width;
    Real sum = 0;
    for (int32_t j = 0; j < (INVERSE ? height : width); ++j)
      sum += INVERSE ? in[j * width + c] * coefficient(tables.columns, j, r) : in[r * width + j] * coefficient(tables.rows, c, j);
    room[e] = sum;
  }
  __syncthreads();
  for (int32_t e = int32_t(threadIdx.x); e < height * width; e += THREADS) {
    const int32_t r = e / width, c = e % width;
    Real sum = 0;
    for (int32_t j = 0; j < (INVERSE ? width : height); ++j)
      sum += INVERSE ? room[r * width + j] * coefficient(tables.rows, j, c) : room[j * width + c] * coefficient(tables.columns, r, j);
    out[e] = sum;
  }
  __syncthreads();
}

template <int THREADS, bool INVERSE, class Real, int32_t SIDE>
RELAXRT_INLINE void transform(const Real* in, int32_t n, dct_tables<Real, SIDE>& tables, Real* room, Real* out) {
  const int32_t height = n / SIDE, done = height * SIDE;
  for (int32_t part = height ? 0 : 1; part < (done < n ? 2 : 1); ++part) {
    fill<THREADS>(tables.columns, part ? 1 : height);
    fill<THREADS>(tables.rows, part ? n - done : SIDE);
    __syncthreads();
    const int32_t first = part ? done : 0;
    transform_matrix<THREADS, INVERSE>(in + first, tables, room, out + first);
  }
}

template <int THREADS, class Real, int32_t SIDE>
RELAXRT_INLINE void dct(const Real* in, int32_t n, dct_tables<Real, SIDE>& tables, Real* room, Real* out) {
  transform<THREADS, false>(in, n, tables, room, out);
}

template <int THREADS, class Real, int32_t SIDE>
RELAXRT_INLINE void idct(const Real* in, int32_t n, dct_tables<Real, SIDE>& tables, Real* room, Real* out) {
  transform<THREADS, true>(in, n, tables, room, out);
}

}  // namespace relaxrt
