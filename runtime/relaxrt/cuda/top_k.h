// A top-k field, with the layout of relaxrt/cpu/top_k.h, computed by all threads of a block.
//
// Histograms of the leading bits, then of the next bits and so on, give the smallest absolute value that is kept. Then the
// elements that are kept are written in the order of their positions.
#pragma once
#include "relaxrt/abs_bits.h"
#include "relaxrt/cuda/abi.h"
#include "relaxrt/cuda/elements.h"
#include "relaxrt/cuda/reduce.h"
#include "relaxrt/top_k_bytes.h"

namespace relaxrt {

// Shared memory of the search. A histogram has 2^DIGIT bins, fewer for small blocks, since clearing the bins takes time.
template <int DIGIT>
struct top_k_shared {
  static constexpr int32_t count = 1 << DIGIT;
  uint32_t bins[count];
  int32_t above[LANES], equal[LANES];  // number of larger and of equal elements, by warp
  int32_t bin, left;
};

// Finds the bin with the `left`-th largest item, and its rank within the bin. Called by one warp.
template <int DIGIT>
RELAXRT_INLINE void find_bin(top_k_shared<DIGIT>& shared, int32_t left) {
  constexpr int32_t each = top_k_shared<DIGIT>::count / LANES;
  const int32_t last = top_k_shared<DIGIT>::count - 1 - lane() * each;
  int32_t count = 0;
  for (int32_t b = 0; b < each; ++b) count += int32_t(shared.bins[last - (b + lane()) % each]);
  const int32_t before = sum_before(count);
  if (before >= left || before + count < left) return;
  int32_t bin = last;
  left -= before;
  while (int32_t(shared.bins[bin]) < left) left -= int32_t(shared.bins[bin--]);
  shared.bin = bin;
  shared.left = left;
}

// The `left`-th largest absolute value. Sets `left` to the number of elements with this value that are kept.
template <int THREADS, int DIGIT, class Real>
RELAXRT_INLINE typename abs_bits<Real>::type smallest_kept(const Real* v, int32_t n, top_k_shared<DIGIT>& shared, int32_t& left) {
  typedef typename abs_bits<Real>::type Size;
  Size prefix = 0;
  for (int32_t shift = abs_bits<Real>::bits; shift > 0;) {
    const int32_t narrower = shift > DIGIT ? shift - DIGIT : 0, width = shift - narrower;
    for (int32_t b = int32_t(threadIdx.x); b < shared.count; b += THREADS) shared.bins[b] = 0;
    __syncthreads();
    for (int32_t i = int32_t(threadIdx.x); i < n; i += THREADS) {
      const Size size = abs_bits_of(v[i]);
      if (size >> shift == prefix) atomicAdd(&shared.bins[(size >> narrower) & ((Size(1) << width) - 1)], 1u);
    }
    __syncthreads();
    if (warp() == 0) find_bin(shared, left);
    __syncthreads();
    left = shared.left;
    prefix = prefix << width | Size(shared.bin);
    shift = narrower;
  }
  return prefix;
}

// Byte `byte` of the string that has the lowest bits of each position.
RELAXRT_INLINE uint8_t low_byte(const uint32_t* positions, int32_t k, int32_t bits, int64_t byte) {
  uint32_t value = 0;
  for (int32_t b = 0; b < 8; ++b) {
    const int64_t bit = 8 * byte + b, j = bit / bits;
    if (j < k) value |= (positions[j] >> (bit - j * bits) & 1u) << b;
  }
  return uint8_t(value);
}

// Byte `byte` of the string that has a 1 for each position.
RELAXRT_INLINE uint8_t high_byte(const uint32_t* positions, int32_t k, int32_t bits, int64_t byte) {
  int32_t j = 0, end = k;
  while (j < end) {  // finds the first 1 in this byte or after it
    const int32_t middle = j + (end - j) / 2;
    if (int64_t(positions[middle] >> bits) + middle < 8 * byte)
      j = middle + 1;
    else
      end = middle;
  }
  uint32_t value = 0;
  for (; j < k && int64_t(positions[j] >> bits) + j < 8 * byte + 8; ++j)
    value |= 1u << (int64_t(positions[j] >> bits) + j - 8 * byte);
  return uint8_t(value);
}

// Finds the k largest elements. Writes their positions to `out`, and as they are to `positions`. Each warp handles a range of
// elements.
template <int THREADS, int DIGIT, class Real>
RELAXRT_INLINE void top_k(const Real* v, int32_t n, int32_t k, top_k_shared<DIGIT>& shared, uint32_t* positions, uint8_t* out) {
  typedef typename abs_bits<Real>::type Size;
  int32_t left = k;
  const Size least = smallest_kept<THREADS>(v, n, shared, left);
  const int32_t piece = (n + THREADS - 1) / THREADS * LANES, first = warp() * piece;
  const int32_t end = first + piece < n ? first + piece : n;
  int32_t above = 0, equal = 0;
  for (int32_t start = first; start < end; start += LANES) {
    const int32_t i = start + lane();
    const Size size = i < end ? abs_bits_of(v[i]) : Size(0);
    above += __popc(__ballot_sync(WHOLE_WARP, i < end && size > least));
    equal += __popc(__ballot_sync(WHOLE_WARP, i < end && size == least));
  }
  if (lane() == 0) shared.above[warp()] = above, shared.equal[warp()] = equal;
  __syncthreads();
  above = equal = 0;
  for (int32_t w = 0; w < warp(); ++w) above += shared.above[w], equal += shared.equal[w];
  const uint32_t lower = (1u << lane()) - 1;
  for (int32_t start = first; start < end; start += LANES) {
    const int32_t i = start + lane();
    const Size size = i < end ? abs_bits_of(v[i]) : Size(0);
    const bool is_above = i < end && size > least, is_equal = i < end && size == least;
    const uint32_t all_above = __ballot_sync(WHOLE_WARP, is_above), all_equal = __ballot_sync(WHOLE_WARP, is_equal);
    const int32_t equals = equal + __popc(all_equal & lower);
    const int32_t rank = above + __popc(all_above & lower) + (equals < left ? equals : left);
    if (is_above || (is_equal && equals < left)) positions[rank] = uint32_t(i);
    above += __popc(all_above);
    equal += __popc(all_equal);
  }
  __syncthreads();
  const position_strings strings = positions_of(k, n);
  for (int64_t b = threadIdx.x; b < strings.low_bytes; b += THREADS) out[b] = low_byte(positions, k, strings.low_bits, b);
  uint8_t* const high = out + strings.low_bytes;
  for (int64_t b = threadIdx.x; b < strings.high_bytes; b += THREADS) high[b] = high_byte(positions, k, strings.low_bits, b);
}

// Writes the values at `positions` to any address.
template <int THREADS, class Real>
RELAXRT_INLINE void take_values(const Real* v, const uint32_t* positions, int32_t k, void* out) {
  for (int32_t j = int32_t(threadIdx.x); j < k; j += THREADS)
    write<Real>(static_cast<uint8_t*>(out) + int64_t(sizeof(Real)) * j, canonical_nan(v[positions[j]]));
  __syncthreads();
}

// Runs a function that encodes or decodes the k values of a field, as if they were a parameter. `values` has them in order, and
// `block` is the block size of their codec, or 0. `scratch` is memory of this thread block.
template <class Kernel, class Real>
RELAXRT_INLINE void run_on_values(Kernel kernel, const relaxrt_cuda_call& call, const relaxrt_cuda_segment& segment, int64_t start,
                                  int32_t k, int32_t block, Real* values, const uint8_t* in, uint8_t* out, uint8_t* scratch) {
  void* const operands[] = {values};
  const relaxrt_cuda_segment part = {operands, k, segment.first + uint64_t(start), segment.parameter, 0, 0, 0};
  relaxrt_cuda_call values_call = {};
  values_call.segments = &part;
  values_call.number_of_segments = 1;
  values_call.blocks = block ? (k + block - 1) / block : 1;
  values_call.inputs = &in;
  values_call.number_of_inputs = in != nullptr;
  values_call.output = out;
  values_call.message_key = call.message_key;
  values_call.scratch = scratch - int64_t(blockIdx.x) * call.scratch_bytes;
  values_call.scratch_bytes = call.scratch_bytes;
  kernel(values_call);
  __syncthreads();
}

// Decodes the field: the k values at their positions, and 0 elsewhere. `values` are at any address. The warps take turns with
// the bytes that have a 1 for each position, and all of them count the ones.
template <int THREADS, class Real>
RELAXRT_INLINE void scatter_top_k(const uint8_t* positions, const void* values, int32_t k, int32_t n, Real* out) {
  for (int32_t i = int32_t(threadIdx.x); i < n; i += THREADS) out[i] = 0;
  __syncthreads();
  const position_strings strings = positions_of(k, n);
  const uint8_t* const high = positions + strings.low_bytes;
  int32_t before = 0, turn = 0;
  for (int64_t start = 0; start < strings.high_bytes; start += LANES, turn = (turn + 1) % (THREADS / LANES)) {
    const int64_t byte = start + lane();
    uint32_t ones = byte < strings.high_bytes ? high[byte] : 0u;
    const int32_t count = __popc(ones), earlier = sum_before(count);
    int32_t j = before + earlier;
    before += __shfl_sync(WHOLE_WARP, earlier + count, LANES - 1);
    if (turn != warp()) continue;
    for (; ones && j < k; ones &= ones - 1, ++j) {
      int64_t position = (8 * byte + __popc((ones & (0u - ones)) - 1) - j) << strings.low_bits;
      for (int32_t b = 0; b < strings.low_bits; ++b) {
        const int64_t bit = int64_t(j) * strings.low_bits + b;
        position |= int64_t(positions[bit / 8] >> bit % 8 & 1) << b;
      }
      if (position < n) out[position] = read<Real>(static_cast<const uint8_t*>(values) + int64_t(sizeof(Real)) * j);
    }
  }
  __syncthreads();
}

}  // namespace relaxrt
