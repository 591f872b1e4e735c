// Keys of random numbers, as relaxc/plan/random_numbers.py defines them. The runtime makes the keys of a message, and
// kernels derive the keys of a parameter from them.
#pragma once
#include "relaxrt/inline.h"
#include "relaxrt/integers.h"

namespace relaxrt {

constexpr uint32_t ALL_RANKS = 0xFFFFFFFFu;

RELAXRT_INLINE uint64_t splitmix(uint64_t state) {
  state += 0x9E3779B97F4A7C15u;
  state = (state ^ state >> 30) * 0xBF58476D1CE4E5B9u;
  state = (state ^ state >> 27) * 0x94D049BB133111EBu;
  return state ^ state >> 31;
}

RELAXRT_INLINE uint64_t message_key(uint64_t seed, uint64_t iteration, uint64_t encoding_id, uint32_t rank) {
  return splitmix(splitmix(splitmix(seed) ^ iteration) ^ (encoding_id << 32 | rank));
}

// The key of random numbers that are equal on all workers.
RELAXRT_INLINE uint64_t shared_key(uint64_t seed, uint64_t iteration) {
  return splitmix(splitmix(splitmix(seed) ^ iteration) ^ ~uint64_t(0));
}

struct parameter_key {
  uint32_t key0, key1;
};

RELAXRT_INLINE parameter_key key_of_parameter(uint64_t key, uint32_t parameter) {
  const uint64_t mixed = splitmix(key ^ parameter);
  return {uint32_t(mixed), uint32_t(mixed >> 32)};
}

}  // namespace relaxrt
