// Allocates transient messages shortly before their piece enters the pipeline, and releases them shortly after it has left.
// So only a few pieces have memory at the same time.
// `transient_pieces` of relaxc/schedule/message_memory.py counts these pieces.
#include "engine/work_state.h"
#include "kernels/on_demand.h"

namespace relaxc {

// Returns whether the receives of `piece` may be posted, which allocates its messages.
// Another worker starts a piece only after this worker has started the piece `pipeline_depth + 1` before it. So receives that
// are posted this far ahead delay no message.
bool ExchangeQueue::may_post(const WorkState& state, size_t piece, size_t started) const {
  return state.pieces()[piece].transient.empty() || piece <= started + 2 * pipeline_depth + 1;
}

void ExchangeQueue::allocate_messages(const Piece& piece) {
  for (int buffer : piece.transient) allocate_memory(piece.buffers[buffer]);
}

// Releases the messages of finished pieces, except for the last `kept` pieces, whose sends may still be on their way.
void ExchangeQueue::release_messages(WorkState& state, size_t kept) {
  for (; state.finished.size() > kept; state.finished.pop_front()) {
    const size_t index = state.finished.front();
    for (size_t position : state.sends_of[index]) {
      auto& send = state.sends[position];
      if (send.request) wait_request(state, *send.request, send.bucket, send.peer);
      send.request.reset();
    }
    const Piece& piece = state.pieces()[index];
    for (int buffer : piece.transient) release_memory(piece.buffers[buffer]);
  }
}

}  // namespace relaxc
