// Vector clocks. Each stream numbers its operations, and a clock tells for each stream how many of them are known to have ended.
#pragma once
#include <algorithm>
#include <cstdint>
#include <string>
#include <vector>

namespace mock_gpu {

class Clock {
 public:
  uint64_t of(size_t stream) const { return stream < ticks_.size() ? ticks_[stream] : 0; }

  void tick(size_t stream) {
    ticks_.resize(std::max(ticks_.size(), stream + 1));
    ++ticks_[stream];
  }

  void join(const Clock& other) {
    ticks_.resize(std::max(ticks_.size(), other.ticks_.size()));
    for (size_t stream = 0; stream < ticks_.size(); ++stream) ticks_[stream] = std::max(ticks_[stream], other.of(stream));
  }

  bool includes(const Clock& other) const {
    for (size_t stream = 0; stream < other.ticks_.size(); ++stream)
      if (of(stream) < other.of(stream)) return false;
    return true;
  }

 private:
  std::vector<uint64_t> ticks_;
};

// A kernel, a copy, an operator of torch or a launch of NCCL. `clock` includes the operation and all that is ordered before it.
struct Operation {
  std::string name;
  int device;
  size_t stream;
  Clock clock;

  bool is_included_in(const Clock& other) const { return other.of(stream) >= clock.of(stream); }
};

}  // namespace mock_gpu
