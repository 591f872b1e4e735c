// How long operations take. All durations are zero unless a setting gives them.
#pragma once
#include <chrono>

#include "control.h"

namespace mock_gpu {

using Duration = std::chrono::nanoseconds;
// All processes of a machine share this clock, so the ranks of NCCL can compare their times.
using Time = std::chrono::steady_clock::time_point;

inline Time now() { return std::chrono::steady_clock::now(); }

inline Duration duration_at_rate(uint64_t bytes, int64_t mbit) { return Duration(mbit > 0 ? 8000 * bytes / mbit : 0); }

inline Duration kernel_duration() { return std::chrono::microseconds(setting("kernel_us")); }

// The duration of a copy between the host and a device.
inline Duration copy_duration(uint64_t bytes) { return duration_at_rate(bytes, setting("copy_mbit")); }

inline Duration nccl_duration(uint64_t bytes) {
  return std::chrono::microseconds(setting("nccl_latency_us")) + duration_at_rate(bytes, setting("nccl_mbit"));
}

}  // namespace mock_gpu
