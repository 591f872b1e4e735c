// The all-reduce when each host acts as one worker (relaxc/plan/schedule/hosts_as_workers.py). All processes of a
// host have the same values, so only the leaders exchange them. Each leader sums one chunk of the values.
//
// For example, leader 0 and its follower 1 have the values (1, 2). Leader 2 and its follower 3 have (10, 20).
//   Phase 0: Rank 0 sends 2 to rank 2, and rank 2 sends 10 to rank 0.
//   Phase 1: Rank 0 computes 11, and rank 2 computes 22. They send each other these sums.
//   Phase 2: The leaders forward (11, 22) to their followers.
//   Phase 3: All ranks wait for the last messages.
#include <ATen/ATen.h>

#include "engine/work_state.h"

namespace relaxc {

void ExchangeQueue::sum_of_hosts(WorkState& state, size_t index, size_t phase) {
  const Piece& piece = state.pieces()[index];
  const Hosts& hosts = *piece.hosts;
  WorkState::SumOfHosts& sum = state.sums_of_hosts[index];
  for (auto& [request, peer] : sum.requests) wait_request(state, *request, piece.bucket, peer);
  sum.requests.clear();

  constexpr int last_tag = (1 << 20) - 1;  // the tags of other messages count up from 0
  Action tagged{Kind::send, nullptr};
  tagged.tag = last_tag - 3 * piece.tag - static_cast<int>(phase);
  const int tag = tag_of(state, tagged), leader = hosts.local.front();
  auto send = [&](const at::Tensor& values, int peer) {
    counters.bytes_sent += values.nbytes();
    if (values.numel() > 0) sum.requests.emplace_back(transport_->send(values, peer, tag), peer);
  };
  auto receive = [&](const at::Tensor& values, int peer) {
    if (values.numel() > 0) sum.requests.emplace_back(transport_->receive(values, peer, tag), peer);
  };

  at::Tensor& host = state.on_host[index];
  if (phase == 0) stage_sum(state, index, /*copies=*/hosts.rank == leader);
  if (phase == 3 && host.defined()) state.sum(index).copy_(host, /*non_blocking=*/true);
  const at::Tensor values = (host.defined() ? host : state.sum(index)).view(-1);
  if (phase == 2 && hosts.rank != leader) receive(values, leader);
  if (phase == 3 || hosts.rank != leader) return;
  if (phase == 2) {
    for (size_t i = 1; i < hosts.local.size(); ++i) send(values, hosts.local[i]);
    return;
  }
  const size_t count = hosts.leaders.size();
  const std::vector<at::Tensor> chunks = values.tensor_split(static_cast<int64_t>(count));
  const at::Tensor& own = chunks[hosts.number];
  for (const at::Tensor& part : sum.parts) own.add_(part);
  sum.parts.clear();
  for (size_t distance = 1; distance < count; ++distance) {
    const size_t host = (hosts.number + distance) % count;
    // Gloo tells the peer that a receive is posted. After the send, this notice would wait behind the data.
    receive(phase == 0 ? sum.parts.emplace_back(at::empty_like(own)) : chunks[host], hosts.leaders[host]);
    send(phase == 0 ? chunks[host] : own, hosts.leaders[host]);
  }
}

}  // namespace relaxc
