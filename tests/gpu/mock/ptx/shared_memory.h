// The shared memory of a thread block, which finds races.
#pragma once
#include <vector>

#include "ptx/kernel.h"
#include "ptx/thread_races.h"

namespace ptx {

class SharedMemory {
 public:
  // A kernel with other barriers than those of `Barriers` must do without the detector of races.
  explicit SharedMemory(size_t bytes, bool finds_races = true) : bytes_(bytes, char(0xFF)), uses_(finds_races ? bytes : 0) {}

  char* access(uint64_t offset, unsigned bytes, ThreadAccess access, const Barriers& barriers) {
    if (offset + bytes > bytes_.size()) throw Error("illegal access: beyond the end of shared memory");
    if (uses_.empty()) return &bytes_[offset];
    for (uint64_t byte = offset; byte < offset + bytes; ++byte)
      if (barriers.races(uses_[byte], access)) throw Error("race: two threads access shared memory without a barrier between them");
    return &bytes_[offset];
  }

 private:
  std::vector<char> bytes_;
  std::vector<Barriers::Use> uses_;
};

}  // namespace ptx
