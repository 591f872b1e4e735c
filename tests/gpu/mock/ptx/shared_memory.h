// The shared memory of a thread block. It finds races: two threads access a byte between the same two barriers, and one writes.
#pragma once
#include <utility>
#include <vector>

#include "ptx/kernel.h"

namespace ptx {

class SharedMemory {
 public:
  // The detector of races knows only barriers of a whole block or a whole warp, so a kernel with other barriers must do without it.
  explicit SharedMemory(size_t bytes, bool finds_races = true) : bytes_(bytes, char(0xFF)), uses_(finds_races ? bytes : 0) {}

  void pass_barrier() { ++interval_; }
  void pass_barrier_of_warp(int thread) { ++intervals_of_warps_[thread / warp_size]; }

  char* access(uint64_t offset, unsigned bytes, int thread, bool writes, bool is_atomic) {
    if (offset + bytes > bytes_.size()) throw Error("illegal access: beyond the end of shared memory");
    if (uses_.empty()) return &bytes_[offset];
    const int16_t warp = thread / warp_size, ordered = several - 1 - warp;  // any thread of this warp, before a barrier of the warp
    for (Use* use = &uses_[offset]; use < &uses_[offset] + bytes; ++use) {
      if (use->interval != interval_) *use = {interval_, intervals_of_warps_[warp], warp};
      if (use->warp != warp) use->warp = several;
      if (use->warp == warp && std::exchange(use->interval_of_warp, intervals_of_warps_[warp]) != intervals_of_warps_[warp])
        for (int16_t* user : {&use->reader, &use->writer, &use->atomic_writer}) *user = *user == nobody ? nobody : ordered;
      const auto by_others = [&](int16_t user) { return user != nobody && user != thread && user != ordered; };
      if (by_others(use->writer) || (writes && by_others(use->reader)) || (!is_atomic && by_others(use->atomic_writer)))
        throw Error("race: two threads access shared memory without a barrier between them");
      int16_t& user = is_atomic ? use->atomic_writer : writes ? use->writer : use->reader;
      user = by_others(user) ? several : thread;
    }
    return &bytes_[offset];
  }

 private:
  static constexpr int16_t nobody = -1, several = -2;

  struct Use {
    uint32_t interval = 0, interval_of_warp = 0;
    int16_t warp = nobody, reader = nobody, writer = nobody, atomic_writer = nobody;
  };

  std::vector<char> bytes_;
  std::vector<Use> uses_;
  uint32_t interval_ = 1;
  std::array<uint32_t, 32> intervals_of_warps_{};
};

}  // namespace ptx
