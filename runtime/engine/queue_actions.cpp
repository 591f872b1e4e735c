// The actions of the exchange thread: kernels, messages, and blocks that are sent again.
#include <ATen/ATen.h>
#include <ATen/OpMathType.h>
#include <ATen/record_function.h>

#include <chrono>
#include <mutex>
#include <utility>

#include "engine/work_state.h"
#include "kernels/on_demand.h"

namespace relaxc {

// If Gloo sends for a GPU, the threads take turns with Piece::transient, so that only one piece has this memory. A
// thread takes its turn after its messages have arrived, since it must not keep another exchange from sending.
void ExchangeQueue::run_actions(WorkState& state, size_t index, const Phase& phase) {
  const at::Tensor& transient = state.pieces()[index].transient;
  const bool allocates = state.on_host[index].defined() && transient.defined();
  std::unique_lock<std::mutex> turn(transient_mutex_, std::defer_lock);
  for (const Action& action : phase) {
    const bool waits = action.kind == Kind::receive || action.kind == Kind::receive_resent;
    if (allocates && !waits && !turn.owns_lock()) {
      turn.lock();
      allocate_memory(transient);
    }
    run_action(state, index, action);
  }
  if (turn.owns_lock()) release_memory(transient);
}

void ExchangeQueue::run_action(WorkState& state, size_t index, const Action& action) {
  const Piece& piece = state.pieces()[index];
  state.peer = action.kind == Kind::run ? -1 : action.peer;
  switch (action.kind) {
    case Kind::run:
      run_call(state, index, action);
      break;
    case Kind::send: {
      RECORD_FUNCTION(profiler_label("send", piece.bucket), c10::ArrayRef<const c10::IValue>{});
      send(state, index, state.message(index, action.buffer), action);
      break;
    }
    case Kind::receive: {
      RECORD_FUNCTION(profiler_label("receive", piece.bucket), c10::ArrayRef<const c10::IValue>{});
      wait_request(state, *state.receives[index][action.buffer], piece.bucket, action.peer);
      break;
    }
    case Kind::to_host:
      if (state.on_host[index].defined())
        copy_to_host(state.message(index, action.buffer), piece.buffers[action.buffer]);
      break;
    case Kind::to_device:
      if (state.on_host[index].defined())
        piece.buffers[action.buffer].copy_(state.message(index, action.buffer), true);
      break;
    case Kind::read_sum:
      piece.buffers[action.buffer].copy_(start_sum(state, index).view(at::kByte));
      break;
    case Kind::add:
      run_timed([&] { add_parts(state, index, action); });
      break;
    case Kind::write_sum:
      state.sum(index).view(at::kByte).copy_(piece.buffers[action.buffer]);
      break;
    case Kind::check:
      run_check(state, index, action);
      break;
    case Kind::resend:
      resend_blocks(state, index, action);
      break;
    case Kind::receive_resent:
      if (auto& request = state.resent[index][action.buffer].request)
        wait_request(state, *request, piece.bucket, action.peer);
      break;
    case Kind::set_decode_references:
      action.references->values = decode_references(state, index, action);
      break;
  }
}

// Adds the inputs in their given order, so that rounding depends neither on the owner nor on the place in the bucket.
void ExchangeQueue::add_parts(WorkState& state, size_t index, const Action& action) {
  const at::ScalarType type = state.sum(index).scalar_type();
  const auto part = [&](int buffer) { return state.pieces()[index].buffers[buffer].view(type); };
  const at::Tensor total =
      part(action.inputs.front()).to(at::toOpMathType(type), /*non_blocking=*/false, /*copy=*/true);
  for (size_t i = 1; i < action.inputs.size(); ++i) total.add_(part(action.inputs[i]));
  part(action.buffer).copy_(total);
}

// Returns the values with which each input of the call is decoded: the kernel's operand, with the resent values in
// place of the failed blocks. The tensor is undefined if no block of the input has failed.
std::vector<at::Tensor> ExchangeQueue::decode_references(WorkState& state, size_t index, const Action& action) {
  std::vector<at::Tensor> references;
  for (int buffer : action.checks) {
    const at::Tensor values = buffer < 0 ? at::Tensor() : state.resent[index][buffer].values;
    references.push_back(
        values.defined() ? merge_failed(*action.call, state.message(index, buffer), action.block, values) : values);
  }
  return references;
}

void ExchangeQueue::run_call(WorkState& state, size_t index, const Action& action) {
  const std::vector<at::Tensor> references = decode_references(state, index, action);
  std::vector<const void*> addresses;
  for (const at::Tensor& values : references) addresses.push_back(values.defined() ? values.const_data_ptr() : nullptr);
  run_kernel(state, *action.call, state.work.weights, std::move(addresses));
}

// Checks a message, and posts a receive for its failed blocks. A later action sends the flags to the peer, so both
// workers know the size of the answer. If no block has failed, no answer is sent.
void ExchangeQueue::run_check(WorkState& state, size_t index, const Action& action) {
  run_kernel(state, *action.call, {});
  const at::Tensor failed = state.message(index, action.buffer);
  if (state.on_host[index].defined()) copy_to_host(failed, state.pieces()[index].buffers[action.buffer]);
  const int64_t blocks = count_failed(failed);
  if (blocks == 0) return;
  counters.failed_blocks += blocks;
  ResentBlocks& resent = state.resent[index][action.buffer];
  resent.values = allocate_failed(*action.call, failed, action.block);
  resent.request = transport_->receive(resent.values, action.peer, tag_of(state, action));
}

void ExchangeQueue::resend_blocks(WorkState& state, size_t index, const Action& action) {
  const at::Tensor failed = state.message(index, action.buffer);
  if (count_failed(failed) == 0) return;
  at::Tensor values;
  run_timed([&] { values = gather_failed(*action.call, failed, action.block); });
  state.resent_values.push_back(values);
  send(state, index, values, action);
}

void ExchangeQueue::run_kernel(WorkState& state, const Call& call, std::vector<double> weights,
                               std::vector<const void*> references) {
  run_timed([&] { call.run({state.work.iteration, {}, std::move(weights), std::move(references)}); });
}

// Combines the action's tag with the low 10 bits of Work::tag, which is usually the iteration. If rank 0 is in
// iteration 8 by mistake, and rank 1 in iteration 7, their messages don't match. Both ranks then report a timeout, and
// don't average the values of different iterations.
int ExchangeQueue::tag_of(const WorkState& state, const Action& action) const {
  return static_cast<int>((state.work.tag & 1023) << 20) | action.tag;
}

std::string ExchangeQueue::profiler_label(const char* action, int bucket) const {
  return std::string("relaxc::") + action + "/bucket" + std::to_string(bucket);
}

void ExchangeQueue::run_timed(const std::function<void()>& kernels) {
  auto start = std::chrono::steady_clock::now();
  kernels();
  counters.kernel_ns += std::chrono::nanoseconds(std::chrono::steady_clock::now() - start).count();
}

}  // namespace relaxc
