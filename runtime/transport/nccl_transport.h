#pragma once
#include <c10/core/Device.h>
#include <c10/util/intrusive_ptr.h>

#include <chrono>
#include <memory>

#include "transport/transport.h"

namespace c10d {
class ProcessGroup;
}

namespace relaxc {

// Sends tensors on `device` over an NCCL group, and all other tensors with `inner`. A request fails if it does not end
// within `timeout`. The destructor shuts the group down.
std::unique_ptr<Transport> nccl_transport(c10::intrusive_ptr<c10d::ProcessGroup> group, c10::Device device,
                                          std::chrono::milliseconds timeout, std::unique_ptr<Transport> inner);

}  // namespace relaxc
