// The state that an exchange thread keeps while it runs one Work.
#pragma once
#include <cstddef>
#include <deque>
#include <map>
#include <memory>
#include <utility>
#include <vector>

#include "engine/exchange_queue.h"
#include "engine/resent_blocks.h"

namespace relaxc {

struct ExchangeQueue::WorkState {
  WorkState(Work& work, size_t depth)
      : work(work),
        depth(depth),
        next_phase(pieces().size()),
        receives(pieces().size()),
        all_reduces(pieces().size()),
        resent(pieces().size()),
        on_host(pieces().size()),
        sends_of(pieces().size()) {}

  const std::vector<Piece>& pieces() const { return work.schedule->pieces; }
  const at::Tensor& sum(size_t piece) const { return pieces()[piece].sum; }
  at::Tensor message(size_t piece, int buffer) const;  // the buffer, or its copy on the host if there is one

  Work& work;
  const size_t depth;              // the slots between two phases of a piece; see run_work()
  std::vector<size_t> next_phase;  // by piece
  size_t posted_pieces = 0;        // the number of pieces whose receives are posted
  std::vector<std::vector<std::unique_ptr<Request>>> receives;  // by piece and buffer
  std::vector<std::unique_ptr<Request>> all_reduces;            // by piece
  std::vector<std::vector<ResentBlocks>> resent;                // by piece, and by the buffer of a decode check
  std::vector<at::Tensor> on_host;                              // by piece: a copy of its messages or its sum, if any

  struct Send {
    std::unique_ptr<Request> request;
    int bucket;
    int peer;
  };
  std::vector<at::Tensor> resent_values;  // keeps the blocks that are sent again alive until their sends end
  std::vector<Send> sends;
  std::vector<std::vector<size_t>> sends_of;  // by piece: positions in `sends`
  std::deque<size_t> finished;                // pieces that have run all phases, and still have memory to release

  struct SumOfHosts {
    std::vector<at::Tensor> parts;                                   // the other hosts' values for this host's chunk
    std::vector<std::pair<std::unique_ptr<Request>, int>> requests;  // the previous phase's requests and their peers
  };
  std::map<size_t, SumOfHosts> sums_of_hosts;  // by piece

  // The bucket and the peer that the thread works on, which an error message names.
  int bucket = -1;
  int peer = -1;
};

}  // namespace relaxc
