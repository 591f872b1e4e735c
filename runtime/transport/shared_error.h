// The first error of several exchange queues that fail together. Any thread may use it.
#pragma once
#include <mutex>
#include <optional>
#include <stdexcept>
#include <string>

namespace relaxc {

class SharedError {
 public:
  void set(const std::string& what) {
    std::lock_guard<std::mutex> lock(mutex_);
    if (!what_) what_ = what;
  }

  void throw_if_set() const {
    std::lock_guard<std::mutex> lock(mutex_);
    if (what_) throw std::runtime_error(*what_);
  }

 private:
  mutable std::mutex mutex_;
  std::optional<std::string> what_;
};

}  // namespace relaxc
