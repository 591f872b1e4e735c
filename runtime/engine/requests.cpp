// The messages and sums of an exchange: receives are posted before their messages are sent, and all requests are waited for.
#include <ATen/record_function.h>

#include <algorithm>
#include <mutex>
#include <stdexcept>

#include "engine/work_state.h"

namespace relaxc {

void ExchangeQueue::send(WorkState& state, size_t index, const at::Tensor& message, const Action& action) {
  const int bucket = state.pieces()[index].bucket;
  state.sends_of[index].push_back(state.sends.size());
  counters.bytes_sent += message.nbytes();
  state.sends.push_back({transport_->send(message, action.peer, tag_of(state, action)), bucket, action.peer});
}

void ExchangeQueue::all_reduce(WorkState& state, size_t index, bool is_start) {
  const Piece& piece = state.pieces()[index];
  RECORD_FUNCTION(profiler_label(is_start ? "send" : "receive", piece.bucket), c10::ArrayRef<const c10::IValue>{});
  if (!is_start) return wait_request(state, *state.all_reduces[index], piece.bucket, -1);
  const at::Tensor& values = piece.sums[state.work.round(piece.bucket) % piece.sums.size()];
  counters.bytes_sent += 2 * (workers - 1) * values.nbytes() / workers;  // a reduce-scatter and an all-gather
  state.all_reduces[index] = transport_->all_reduce(values);
}

// Posts all receives of the bucket of this piece and of the next bucket. A message whose receive is posted already needs no
// round trip.
void ExchangeQueue::post_receives_ahead(WorkState& state, size_t index) {
  const std::vector<Piece>& pieces = state.pieces();
  size_t end = std::max(index, state.posted_pieces);
  while (end < pieces.size() && pieces[end].bucket == pieces[index].bucket) ++end;
  const size_t next_bucket = end;
  while (end < pieces.size() && pieces[end].bucket == pieces[next_bucket].bucket) ++end;
  for (; state.posted_pieces < end && may_post(state, state.posted_pieces, index); ++state.posted_pieces) {
    allocate_receives(state, state.posted_pieces);
    for (const Phase& phase : pieces[state.posted_pieces].phases) post_receives(state, state.posted_pieces, phase);
  }
}

void ExchangeQueue::allocate_receives(WorkState& state, size_t index) {
  const size_t buffers = state.pieces()[index].buffers.size();
  allocate_messages(state.pieces()[index]);
  state.receives[index].resize(buffers);
  state.resent[index].resize(buffers);
}

void ExchangeQueue::post_receives(WorkState& state, size_t index, const Phase& phase) {
  const Piece& piece = state.pieces()[index];
  for (const Action& action : phase)
    if (action.kind == Kind::receive)
      state.receives[index][action.buffer] =
          transport_->receive(piece.buffers[action.buffer], action.peer, tag_of(state, action));
}

void ExchangeQueue::wait_sends(WorkState& state, int bucket) {
  for (auto& send : state.sends) {
    if (!send.request || (bucket >= 0 && send.bucket != bucket)) continue;
    wait_request(state, *send.request, send.bucket, send.peer);
    send.request.reset();
  }
}

// stop() and abort() end the wait. They abort `awaited_request_`; a collective can't be aborted, but it returns after
// `slice_ms`.
void ExchangeQueue::wait_request(WorkState& state, Request& request, int bucket, int peer) {
  constexpr int slice_ms = 100;
  state.bucket = bucket;
  state.peer = peer;
  awaited_peer_ = is_ordered_ ? -1 : peer;  // on a device, the messages of a group complete together
  struct Reset {
    ExchangeQueue& queue;
    ~Reset() {
      std::lock_guard<std::mutex> lock(queue.mutex_);
      queue.awaited_request_ = nullptr;
    }
  } reset{*this};
  do {
    std::lock_guard<std::mutex> lock(mutex_);
    if (stopping_) throw std::runtime_error("stopped");
    if (state.work.aborted) throw std::runtime_error("aborted");
    awaited_request_ = &request;
  } while (!request.wait(slice_ms));
}

void ExchangeQueue::keep_orphans(WorkState& state) {
  auto keep = [&](std::unique_ptr<Request>& request) {
    if (request) orphaned_requests_.push_back(std::move(request));
  };
  for (auto& receives : state.receives) std::for_each(receives.begin(), receives.end(), keep);
  for (auto& resent : state.resent)
    for (ResentBlocks& blocks : resent) keep(blocks.request);
  for (auto& send : state.sends) keep(send.request);
  works_since_failure_ = 0;
}

// Frees the orphans that have ended. Asking an orphan in flight takes a millisecond, and the orphans of a stopped worker never
// end. So they are asked after the failed work, and then after 1, 2, 4, 8 and so on further works.
void ExchangeQueue::release_orphans() {
  const uint64_t works = works_since_failure_++;
  if ((works & (works - 1)) != 0) return;
  auto& all = orphaned_requests_;
  all.erase(std::remove_if(all.begin(), all.end(), [](const auto& request) { return request->has_ended(); }), all.end());
}

}  // namespace relaxc
