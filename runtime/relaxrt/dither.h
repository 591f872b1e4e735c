// Random numbers, as relaxc/plan/random_numbers.py defines them: a function of a key and of the element's position in its
// parameter. So all workers and all versions of a kernel draw the same numbers.
#pragma once
#include "relaxrt/arithmetic.h"
#include "relaxrt/random_keys.h"

namespace relaxrt {

// lowbias32 by Chris Wellons.
RELAXRT_INLINE uint32_t hash32(uint32_t h) {
  h = (h ^ h >> 16) * 0x7FEB352Du;
  h = (h ^ h >> 15) * 0x846CA68Bu;
  return h ^ h >> 16;
}

// Stochastic rounding: floor(v + u), where u is the random number from 0 to 1 of element first + i.
//
// All arithmetic has 32 bits, so that loops vectorize. `first + i` has 64, and the upper half takes one of two values in a
// block. The compiler multiplies both before the loop.
template <class Real>
RELAXRT_INLINE Real dither(Real v, parameter_key key, uint64_t first, int32_t i) {
  const uint32_t low = uint32_t(first) + uint32_t(i);
  const uint32_t upper = key.key1 + uint32_t(first >> 32) * 0x9E3779B9u, next_upper = upper + 0x9E3779B9u;
  const uint32_t h = hash32(hash32(low ^ key.key0) + (low < uint32_t(first) ? next_upper : upper));
  return floor(v + Real(int32_t(h >> 8)) * Real(0x1p-24));
}

// A random position in a block, equal on all workers. It may lie beyond the end of a short last block.
RELAXRT_INLINE int32_t random_index(parameter_key key, uint64_t number, int32_t block) {
  const uint32_t h = hash32(hash32(uint32_t(number) ^ key.key0) + key.key1 + uint32_t(number >> 32) * 0x9E3779B9u);
  return int32_t(uint64_t(h) * uint64_t(block) >> 32);
}

}  // namespace relaxrt
