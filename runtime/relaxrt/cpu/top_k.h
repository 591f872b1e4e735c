// A top-k field: the k elements of a block with the largest absolute values. relaxc/plan/message_layout.py defines its
// layout, and relaxc/compiler/numerics/codecs.py which of equal elements are kept.
//
// The elements are not sorted. The search depends on the size of the block, the result does not:
// - Large blocks: a sample gives a bound that probably more than k elements reach. These are listed. The k-th largest of the
//   list is found by histograms of its leading bits, then of the next bits, and so on.
// - Medium blocks, or if fewer than k elements reach the bound: a histogram of all elements gives the bound.
// - Small blocks and short lists: the k-th largest is found bit by bit, which is faster than clearing a histogram.
#pragma once
#include "relaxrt/abi.h"
#include "relaxrt/abs_bits.h"
#include "relaxrt/top_k_bytes.h"

namespace relaxrt {

constexpr int32_t TOP_GROUP = 64;   // elements that are compared at once
constexpr int32_t TOP_STRIDE = 61;  // of the sample; not a power of two, since the rows of a matrix often have such a length
constexpr int32_t TOP_SMALL = 256, TOP_LARGE = 1 << 14, TOP_SPARE = 16;

// The bin with the `left`-th largest item. Sets `left` to its rank within the bin.
RELAXRT_SHARED int32_t bin_of(const uint32_t* bins, int32_t last, int32_t& left) {
  int32_t bin = last;
  while (bin > 0 && int64_t(bins[bin]) < left) left -= int32_t(bins[bin--]);
  return bin;
}

// The same for a histogram of the leading bits of v.
template <class Real>
RELAXRT_SHARED int32_t leading_bin(const Real* v, int32_t n, int32_t& left) {
  constexpr int32_t shift = abs_bits<Real>::bits - abs_bits<Real>::leading, count = 1 << abs_bits<Real>::leading;
  uint32_t even[count] = {}, odd[count] = {};  // two histograms, so that equal neighbours don't wait for each other
  int32_t i = 0;
  for (; i + 1 < n; i += 2) {
    ++even[abs_bits_of(v[i]) >> shift];
    ++odd[abs_bits_of(v[i + 1]) >> shift];
  }
  if (i < n) ++even[abs_bits_of(v[i]) >> shift];
  for (int32_t b = 0; b < count; ++b) even[b] += odd[b];
  return bin_of(even, count - 1, left);
}

// The `left`-th largest absolute value. Sets `left` to the number of elements with this value that are among the `left`
// largest.
template <class Real>
RELAXRT_SHARED typename abs_bits<Real>::type kth_largest(const Real* v, int32_t n, int32_t& left) {
  typedef typename abs_bits<Real>::type Size;
  constexpr int32_t step = 11;
  int32_t shift = abs_bits<Real>::bits - abs_bits<Real>::leading;
  Size prefix = Size(leading_bin(v, n, left));
  while (shift > 0) {
    const int32_t narrower = shift > step ? shift - step : 0;
    uint32_t bins[1 << step] = {};
    for (int32_t i = 0; i < n; ++i) {
      const Size size = abs_bits_of(v[i]);
      if (size >> shift == prefix) ++bins[(size >> narrower) & ((Size(1) << (shift - narrower)) - 1)];
    }
    const int32_t bin = bin_of(bins, (1 << (shift - narrower)) - 1, left);
    prefix = prefix << (shift - narrower) | Size(bin);
    shift = narrower;
  }
  return prefix;
}

// The same, bit by bit: a bit is 1 if at least `left` elements are as large with it.
template <class Real>
RELAXRT_SHARED typename abs_bits<Real>::type kth_largest_bitwise(const Real* v, int32_t n, int32_t& left) {
  typedef typename abs_bits<Real>::type Size;
  Size largest = 0;
  for (int32_t bit = abs_bits<Real>::bits - 1; bit >= 0; --bit) {
    const Size candidate = largest | Size(1) << bit;
    int32_t as_large = 0;
#pragma omp simd reduction(+ : as_large)
    for (int32_t i = 0; i < n; ++i) as_large += abs_bits_of(v[i]) >= candidate;
    if (as_large >= left) largest = candidate;
  }
  int32_t larger = 0;
#pragma omp simd reduction(+ : larger)
  for (int32_t i = 0; i < n; ++i) larger += abs_bits_of(v[i]) > largest;
  left -= larger;
  return largest;
}

// Lists the positions, in ascending order, and the values of all elements whose absolute value is at least `least`.
template <class Real>
RELAXRT_SHARED int32_t list_from(const Real* v, int32_t n, typename abs_bits<Real>::type least, uint32_t* positions, Real* values) {
  int32_t count = 0, start = 0;
  const auto add = [&](int32_t position) {
    positions[count] = uint32_t(position);
    values[count++] = v[position];
  };
  for (; start <= n - TOP_GROUP; start += TOP_GROUP) {
    alignas(64) uint8_t large[TOP_GROUP];
#pragma omp simd
    for (int32_t j = 0; j < TOP_GROUP; ++j) large[j] = abs_bits_of(v[start + j]) >= least;
    for (int32_t part = 0; part < TOP_GROUP; part += 8) {
      uint64_t eight;
      RELAXRT_C(memcpy)(&eight, large + part, 8);
      for (; eight; eight &= eight - 1) add(start + part + RELAXRT_C(ctzll)(eight) / 8);
    }
  }
  for (; start < n; ++start)
    if (abs_bits_of(v[start]) >= least) add(start);
  return count;
}

// A bound that somewhat more than k elements reach, if the sample is typical.
template <class Real>
RELAXRT_SHARED typename abs_bits<Real>::type likely_bound(const Real* v, int32_t n, int32_t k, Real* sample) {
  int32_t sampled = 0;
  for (int64_t i = 0; i < n; i += TOP_STRIDE) sample[sampled++] = v[i];
  int32_t left = k / TOP_STRIDE + k / (4 * TOP_STRIDE) + TOP_SPARE;
  return left < sampled ? kth_largest(sample, sampled, left) : 0;
}

// Writes the first string: the lowest bits of each position, one after another.
class low_bits_writer {
 public:
  low_bits_writer(uint8_t* out, int32_t bits) : out_(out), bits_(bits) {}
  void add(uint32_t position) {
    waiting_ |= (position & ((uint64_t(1) << bits_) - 1)) << count_;
    count_ += bits_;
    if (count_ < 32) return;
    RELAXRT_C(memcpy)(out_, &waiting_, 4);
    out_ += 4;
    waiting_ >>= 32;
    count_ -= 32;
  }
  void finish() {
    for (; count_ > 0; count_ -= 8, waiting_ >>= 8) *out_++ = uint8_t(waiting_);
  }

 private:
  uint8_t* out_;
  const int32_t bits_;
  uint64_t waiting_ = 0;
  int32_t count_ = 0;
};

// Writes the positions of the k largest elements to `out`, and their values to the start of `values`. `positions` and `values`
// are scratch for n elements.
template <class Real>
RELAXRT_SHARED void top_k(const Real* v, int32_t n, int32_t k, uint32_t* positions, Real* values, uint8_t* out) {
  typedef typename abs_bits<Real>::type Size;
  constexpr int32_t shift = abs_bits<Real>::bits - abs_bits<Real>::leading;
  int32_t listed = 0, left = k;
  Size least = 0;
  if (n <= TOP_SMALL) {
    least = kth_largest_bitwise(v, n, left);
    listed = list_from(v, n, least, positions, values);
  } else {
    if (n >= TOP_LARGE) listed = list_from(v, n, likely_bound(v, n, k, values), positions, values);
    if (listed < k) listed = list_from(v, n, Size(leading_bin(v, n, left)) << shift, positions, values);
    left = k;
    least = listed <= TOP_SMALL ? kth_largest_bitwise(values, listed, left) : kth_largest(values, listed, left);
  }
  const position_strings strings = positions_of(k, n);
  low_bits_writer low(out, strings.low_bits);
  uint8_t* const high = out + strings.low_bytes;
  RELAXRT_C(memset)(high, 0, uint64_t(strings.high_bytes));
  int32_t written = 0;
  for (int32_t c = 0; c < listed && written < k; ++c) {
    const Size size = abs_bits_of(values[c]);
    const bool equal = size == least;
    if (size < least || (equal && left == 0)) continue;
    left -= equal;
    const uint32_t bit = (positions[c] >> strings.low_bits) + uint32_t(written);
    high[bit / 8] |= uint8_t(1u << bit % 8);
    low.add(positions[c]);
    values[written++] = canonical_nan(values[c]);
  }
  low.finish();
}

// Runs a kernel that encodes or decodes the k values of a field, as if they were a parameter. `values` has them in order.
template <class Real>
RELAXRT_SHARED void run_on_values(relaxrt_kernel kernel, const relaxrt_segment& segment, int64_t start, const relaxrt_call& call,
                                  int32_t k, Real* values, const uint8_t* in, uint8_t* out) {
  void* const operands[] = {values};
  const relaxrt_segment part = {operands, k, segment.first + uint64_t(start), segment.parameter};
  relaxrt_call values_call = {};
  values_call.inputs = &in;
  values_call.number_of_inputs = in != nullptr;
  values_call.output = out;
  values_call.message_key = call.message_key;
  kernel(&part, 1, &values_call, 0, k);
}

// Decodes the field: the k values at their positions, and 0 elsewhere. `values` are at any address.
template <class Real>
RELAXRT_SHARED void scatter_top_k(const uint8_t* positions, const void* at, int32_t k, int32_t n, Real* out) {
  const uint8_t* const values = static_cast<const uint8_t*>(at);
  const position_strings strings = positions_of(k, n);
  const uint8_t* const high = positions + strings.low_bytes;
  const uint8_t* const end = high + strings.high_bytes;
  const uint64_t mask = (uint64_t(1) << strings.low_bits) - 1;
  int32_t j = 0;
  for (int32_t i = 0; i < n; ++i) out[i] = 0;
  for (int64_t byte = 0; byte < strings.high_bytes; ++byte)
    for (uint32_t ones = high[byte]; ones && j < k; ones &= ones - 1, ++j) {
      const int64_t upper = 8 * byte + RELAXRT_C(ctz)(ones) - j, bit = int64_t(j) * strings.low_bits;
      const uint8_t* const from = positions + bit / 8;
      uint64_t lower = 0;
      if (end - from >= 8)
        RELAXRT_C(memcpy)(&lower, from, 8);
      else
        RELAXRT_C(memcpy)(&lower, from, uint64_t(end - from));
      const int64_t position = upper << strings.low_bits | int64_t(lower >> bit % 8 & mask);
      if (position < n) RELAXRT_C(memcpy)(out + position, values + j * sizeof(Real), sizeof(Real));
    }
}

}  // namespace relaxrt
