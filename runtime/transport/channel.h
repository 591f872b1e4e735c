// Chooses the transport of an exchange thread from the process groups that Python has made.
#pragma once
#include <c10/core/Device.h>
#include <torch/csrc/distributed/c10d/ProcessGroup.hpp>

#include <chrono>
#include <memory>
#include <optional>
#include <vector>

#include "transport/c10d_transport.h"

namespace relaxc {

using Group = std::optional<c10::intrusive_ptr<c10d::ProcessGroup>>;

// An NCCL group, which sends tensors from the memory of the device.
struct DeviceGroup {
  c10::intrusive_ptr<c10d::ProcessGroup> group;
  std::chrono::milliseconds timeout;
};

struct Channel {
  Group group;  // the Gloo group, which sends from host memory; none for a single worker
  std::optional<DeviceGroup> device_group;
  std::vector<c10::intrusive_ptr<c10d::ProcessGroup>> more_groups;  // further Gloo groups (striped_transport.h)
  uint64_t window = 0;  // see ExchangeQueue::window
};

std::unique_ptr<Transport> make_transport(const Channel& channel, c10::Device device);

}  // namespace relaxc
