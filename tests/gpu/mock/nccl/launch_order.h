// NCCL requires that all ranks launch the operations of all communicators of a device in the same order, and may hang otherwise
// ("Using multiple NCCL communicators concurrently" in its user guide). The mock NCCL does not hang, but reports the difference.
#pragma once
#include <map>
#include <mutex>
#include <string>

#include "control.h"
#include "nccl/links.h"

namespace mock_gpu {

class LaunchOrder {
 public:
  // Records, for a completed message, the launch of this process and the launch of the peer that it belonged to.
  void check(const Message& message, const void* communicator, const std::string& name) {
    std::lock_guard lock(mutex_);
    auto& meetings = by_process_[message.peers.process];
    const auto meeting = meetings.insert({{message.own.launch, message.peers.launch}, {communicator, name}}).first;
    if (meeting != meetings.begin()) compare(*std::prev(meeting), *meeting);
    if (std::next(meeting) != meetings.end()) compare(*meeting, *std::next(meeting));
  }

 private:
  struct Launch {
    const void* communicator;
    std::string name;
  };
  using Meetings = std::map<std::pair<uint64_t, uint64_t>, Launch>;  // by the own number and the peer's number

  static void compare(const Meetings::value_type& earlier, const Meetings::value_type& later) {
    if (earlier.first.second > later.first.second && earlier.second.communicator != later.second.communicator)
      report("order: this rank launches " + earlier.second.name + " before " + later.second.name + " of another communicator, and a peer after it");
  }

  std::mutex mutex_;
  std::map<uint64_t, Meetings> by_process_;
};

}  // namespace mock_gpu
