// The mock GPU's interface for tests: its settings, its counters and its reports. tests/support/gpu.py calls it from Python.
#pragma once
#include <cstdint>
#include <string>

namespace mock_gpu {

// The value that the test has set, or else the environment variable MOCK_GPU_<NAME>, or else the default.
int64_t setting(const std::string& name);

void count(const std::string& name, int64_t amount = 1);
void count_maximum(const std::string& name, int64_t value);

// Reports a mistake of the program, on stderr and in the file MOCK_GPU_REPORTS. The program goes on, and its test fails.
void report(const std::string& mistake);

// An object that is never destroyed, because threads of torch call CUDA while the process ends.
template <typename T>
T& immortal() {
  static T* object = new T;
  return *object;
}

}  // namespace mock_gpu
