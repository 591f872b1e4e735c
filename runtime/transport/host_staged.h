#pragma once
#include <c10/core/Device.h>

#include <memory>

#include "transport/transport.h"

namespace relaxc {

// Copies tensors on `device` through the memory of the host and sends them with `inner`, because Gloo sends messages from there
// only. Tensors on the host, such as the map of used parameters, go to `inner` directly.
//
// The messages of a group are sent at its end, so that the host waits for the device once. A buffer that goes to several peers is
// copied once.
std::unique_ptr<Transport> host_staged_transport(std::unique_ptr<Transport> inner, c10::Device device);

}  // namespace relaxc
