// Finds races between the threads of one kernel: two threads access a byte, one of them writes, and no barrier orders them.
#pragma once
#include <array>
#include <unordered_map>
#include <utility>

#include "ptx/kernel.h"

namespace ptx {

struct ThreadAccess {
  int thread;
  bool writes, is_atomic;
};

// The barriers that a thread block has passed. It knows only barriers of the whole block or of a whole warp.
class Barriers {
  static constexpr int16_t nobody = -1, several = -2;

 public:
  // The threads that have used a byte since the last barrier of the block.
  struct Use {
    uint32_t interval = 0, interval_of_warp = 0;
    int16_t warp = nobody, reader = nobody, writer = nobody, atomic_writer = nobody;
  };

  void pass() { ++interval_; }
  void pass_in_warp(int thread) { ++intervals_of_warps_[thread / warp_size]; }

  // Adds an access to `use`, and returns whether it races with an earlier one.
  bool races(Use& use, ThreadAccess access) const {
    const int16_t warp = access.thread / warp_size, ordered = several - 1 - warp;  // any thread of this warp, before a barrier of the warp
    if (use.interval != interval_) use = {interval_, intervals_of_warps_[warp], warp};
    if (use.warp != warp) use.warp = several;
    if (use.warp == warp && std::exchange(use.interval_of_warp, intervals_of_warps_[warp]) != intervals_of_warps_[warp])
      for (int16_t* user : {&use.reader, &use.writer, &use.atomic_writer}) *user = *user == nobody ? nobody : ordered;
    const auto by_others = [&](int16_t user) { return user != nobody && user != access.thread && user != ordered; };
    if (by_others(use.writer) || (access.writes && by_others(use.reader)) || (!access.is_atomic && by_others(use.atomic_writer))) return true;
    int16_t& user = access.is_atomic ? use.atomic_writer : access.writes ? use.writer : use.reader;
    user = by_others(user) ? several : access.thread;
    return false;
  }

 private:
  uint32_t interval_ = 1;
  std::array<uint32_t, 32> intervals_of_warps_{};
};

// The uses of global memory in one launch. They take 28 bytes for each byte. Nothing orders two thread blocks.
class GlobalUses {
 public:
  // The access is aligned to its size, so it lies within one line.
  void add(uint64_t address, unsigned bytes, int block, ThreadAccess access, const Barriers& barriers) {
    Byte* const first = &lines_[address / line][address % line];
    const auto by_others = [&](int user) { return user != nobody && user != block; };
    for (Byte* byte = first; byte < first + bytes; ++byte) {
      if (by_others(byte->writer) || (access.writes && by_others(byte->reader)) || (!access.is_atomic && by_others(byte->atomic_writer)))
        throw Error("race: two thread blocks access global memory");
      if (barriers.races(byte->in_block, access)) throw Error("race: two threads access global memory without a barrier between them");
      int& user = access.is_atomic ? byte->atomic_writer : access.writes ? byte->writer : byte->reader;
      if (user == nobody) user = block;
    }
  }

 private:
  static constexpr int nobody = -1, line = 64;

  struct Byte {
    int reader = nobody, writer = nobody, atomic_writer = nobody;  // the first thread block of each kind; blocks run in turn
    Barriers::Use in_block;
  };

  std::unordered_map<uint64_t, std::array<Byte, line>> lines_;
};

}  // namespace ptx
