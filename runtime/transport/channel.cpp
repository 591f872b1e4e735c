#include "transport/channel.h"

#include <utility>

#include "transport/nccl_transport.h"
#include "transport/striped_transport.h"

namespace relaxc {

std::unique_ptr<Transport> make_transport(const Channel& channel, c10::Device device) {
  if (!channel.group) return single_rank_transport();
  std::unique_ptr<Transport> over_host = c10d_transport(*channel.group);
  if (!channel.more_groups.empty()) {
    std::vector<std::unique_ptr<Transport>> transports;
    transports.push_back(std::move(over_host));
    for (const auto& group : channel.more_groups) transports.push_back(c10d_transport(group));
    over_host = striped_transport(std::move(transports));
  }
  if (const auto& nccl = channel.device_group)
    return nccl_transport(nccl->group, device, nccl->timeout, std::move(over_host));
  return over_host;
}

}  // namespace relaxc
