// Reads the PTX of relaxc's kernels and of NCCL's kernels. A kernel is decoded once, when the program asks for it.
#pragma once
#include <deque>
#include <map>
#include <mutex>
#include <string_view>

#include "ptx/kernel.h"

namespace ptx {

class Module {
 public:
  // Returns the PTX that defines a function, or an empty text.
  using Library = std::function<std::string(std::string_view name)>;

  // With a library, functions are read when they are needed, and an unknown instruction is an error only when it runs.
  explicit Module(std::string text, Library library = nullptr);

  // The architecture, such as 80.
  int target() const { return target_; }
  // Returns null if there is no such kernel. Throws Error if the kernel has an unknown instruction.
  Kernel* find_kernel(const std::string& name);

 private:
  friend class Decoder;

  void add(std::string text);
  void read_table(size_t at);
  bool has_function(std::string_view name);

  const Library library_;
  std::deque<std::string> texts_;
  std::map<std::string_view, std::string> tables_;  // global arrays. The address of a function is the position of its name.
  std::vector<std::string_view> tokens_;
  std::map<std::string_view, size_t> functions_, shared_variables_;  // the position of the token after .entry, .func or .shared
  int target_ = 0;
  std::mutex mutex_;
  std::map<std::string, std::shared_ptr<Kernel>> kernels_;
};

}  // namespace ptx
