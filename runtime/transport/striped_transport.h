#pragma once
#include <memory>
#include <vector>

#include "transport/transport.h"

namespace relaxc {

// Divides each large message among the transports, and sends the parts at the same time. Each transport has its own TCP
// connections. This helps on a link that loses packets, where one connection can't use the whole bandwidth.
std::unique_ptr<Transport> striped_transport(std::vector<std::unique_ptr<Transport>> transports);

}  // namespace relaxc
