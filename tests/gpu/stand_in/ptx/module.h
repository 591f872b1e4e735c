// Reads the PTX that NVRTC makes of relaxc's kernels. A kernel is decoded once, when the program asks for it.
#pragma once
#include <map>
#include <mutex>
#include <string_view>

#include "ptx/kernel.h"

namespace ptx {

class Module {
 public:
  explicit Module(std::string text);

  // The architecture, such as 80.
  int target() const { return target_; }
  // Returns null if there is no such kernel. Throws Error if the kernel has an unknown instruction.
  Kernel* find_kernel(const std::string& name);

 private:
  friend class Decoder;

  const std::string text_;
  std::vector<std::string_view> tokens_;
  std::map<std::string_view, size_t> functions_, shared_variables_;  // the position of the token after .entry, .func or .shared
  int target_ = 0;
  std::mutex mutex_;
  std::map<std::string, std::shared_ptr<Kernel>> kernels_;
};

}  // namespace ptx
