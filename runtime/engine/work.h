// One execution of an exchange: its ready and its complete buckets, and its failure, like c10d::Work.
#pragma once
#include <ATen/Parallel.h>
#include <ATen/ThreadLocalState.h>

#include <cstdint>
#include <memory>
#include <optional>
#include <stdexcept>
#include <string>
#include <utility>
#include <vector>

#include "engine/exchange_schedule.h"
#include "kernels/streams.h"

namespace relaxc {

struct Failure {
  uint64_t iteration;
  int bucket;  // -1 if unknown
  int peer;    // the worker whose message was waited for; -1 if none
  std::string what;
};

class Work : public OperandResolver {
 public:
  Work(std::shared_ptr<const ExchangeSchedule> schedule, uint64_t iteration)
      : schedule(std::move(schedule)),
        iteration(iteration),
        tag(iteration),
        ready(this->schedule->buckets),
        complete(this->schedule->buckets),
        ready_events(this->schedule->buckets),
        complete_events(this->schedule->buckets),
        complete_launches(this->schedule->buckets) {}

  const std::shared_ptr<const ExchangeSchedule> schedule;
  const uint64_t iteration;
  uint64_t tag;                             // identifies the messages of this execution
  std::vector<double> weights;              // of the inputs of kernels that mix; else empty
  at::ThreadLocalState thread_state;        // of the caller, so that its profiler records the exchange thread
  const int threads = at::get_num_threads();  // of the caller; kernels of the exchange use as many

  // Guarded by the mutex of the queue. On a device, a flag says that the event beside it was recorded.
  std::vector<char> ready;     // by bucket: can be sent
  std::vector<char> complete;  // by bucket: has its result
  bool finished = false;       // all messages were sent, too, so that their buffers can be written again
  std::vector<StreamEvent> ready_events, complete_events;
  StreamEvent finished_event;
  std::vector<uint64_t> complete_launches;  // by bucket: Transport::launches() when it became complete
  uint64_t finished_launches = 0;
  bool cancelled = false;           // before anything was sent
  bool aborted = false;             // at any time
  std::optional<Failure> failure;   // if the queue tolerates failures

  // Called by the exchange thread.
  virtual uint64_t round(int /*bucket*/) const { return iteration; }  // selects the version of the bucket's buffers
  char* value_address(const Segment&) const override {
    throw std::invalid_argument("only an exchange of gradients has this operand");
  }
  bool is_unused(int /*parameter*/) const override { return false; }
  virtual void on_start(const Piece&) {}
  virtual void on_complete() {}                            // all buckets have their results
  virtual bool completes_early(int /*bucket*/) const { return true; }  // before other buckets
};

}  // namespace relaxc
