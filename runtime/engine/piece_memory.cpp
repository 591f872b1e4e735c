// The memory of the messages of a piece.
//
// Gloo can send only from host memory. With a GPU, the messages of a piece in flight are therefore kept in pinned host
// memory, and Piece::transient is allocated on the GPU only while a phase runs. So many pieces in flight need no more
// GPU memory than one piece. With NCCL or on the CPU, Piece::transient stays allocated while the piece is in flight.
#include <ATen/ATen.h>

#include <algorithm>

#include "engine/work_state.h"
#include "kernels/on_demand.h"

namespace relaxc {

at::Tensor ExchangeQueue::WorkState::message(size_t piece, int buffer) const {
  if (!on_host[piece].defined()) return pieces()[piece].buffers[buffer];
  const auto [offset, bytes] = pieces()[piece].staging[buffer];
  return on_host[piece].narrow(0, offset, bytes);
}

// Whether tensors on the device are sent through the memory of the host.
bool ExchangeQueue::is_staged() const { return is_asynchronous(device_) && !is_ordered_ && workers > 1; }

void ExchangeQueue::allocate_messages(WorkState& state, size_t index) {
  const Piece& piece = state.pieces()[index];
  state.receives[index].resize(piece.buffers.size());
  state.resent[index].resize(piece.buffers.size());
  if (is_staged() && !piece.staging.empty()) {
    int64_t end = 0;
    for (const auto& [offset, bytes] : piece.staging) end = std::max(end, offset + bytes);
    state.on_host[index] = at::empty({end}, at::TensorOptions().dtype(at::kByte).pinned_memory(true));
  } else if (piece.transient.defined()) {
    allocate_memory(piece.transient);
  }
}

// Frees the messages of finished pieces. The last `kept` pieces are skipped, since their sends may not have ended yet.
void ExchangeQueue::release_messages(WorkState& state, size_t kept) {
  for (; state.finished.size() > kept; state.finished.pop_front()) {
    const size_t index = state.finished.front();
    for (size_t position : state.sends_of[index]) {
      auto& send = state.sends[position];
      if (send.request) wait_request(state, *send.request, send.bucket, send.peer);
      send.request.reset();
    }
    state.receives[index].clear();
    state.on_host[index].reset();
    if (const at::Tensor& transient = state.pieces()[index].transient; transient.defined()) release_memory(transient);
  }
}

// Allocates host memory for the values of an all-reduce if Gloo sums them for a GPU. With `copies`, also fills it.
void ExchangeQueue::stage_sum(WorkState& state, size_t index, bool copies) const {
  const at::Tensor& values = state.sum(index);
  if (!is_staged() || values.is_cpu()) return;
  state.on_host[index] = at::empty(values.sizes(), at::TensorOptions().dtype(values.dtype()).pinned_memory(true));
  if (copies) copy_to_host(state.on_host[index], values);
}

void ExchangeQueue::copy_to_host(const at::Tensor& host, const at::Tensor& tensor) const {
  host.copy_(tensor, /*non_blocking=*/true);
  host_wait(record_event(device_));
}

}  // namespace relaxc
