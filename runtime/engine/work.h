// The progress of an exchange that has been started, like c10d::Work.
#pragma once
#include <ATen/Parallel.h>
#include <ATen/ThreadLocalState.h>

#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "engine/exchange_schedule.h"
#include "kernels/streams.h"
#include "transport/transport.h"

namespace relaxc {

struct Failure {
  uint64_t iteration;
  int bucket;  // -1 if unknown
  int peer;    // the worker that the thread was waiting for, or -1
  std::string what;
};

class Work {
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
  uint64_t tag;                               // tells these messages from the messages of other starts
  std::vector<double> weights;                // one for each input of a kernel that takes a weighted sum, or empty
  at::ThreadLocalState thread_state;          // the caller's state, so that its profiler records the exchange thread
  const int threads = at::get_num_threads();  // the kernels of the exchange use as many threads as the caller

  // Guarded by the mutex of the queue. On a GPU, a flag means only that the matching event has been recorded.
  std::vector<char> ready;     // for each bucket, whether it may be sent
  std::vector<char> complete;  // for each bucket, whether its result has been written
  bool finished = false;       // all buckets are complete and all sends have ended, so buffers may be written again
  std::vector<StreamEvent> ready_events, complete_events;
  StreamEvent finished_event;
  std::vector<uint64_t> complete_launches;  // for each bucket, Transport::launches() when it became complete
  uint64_t finished_launches = 0;
  bool launched = false;               // all collectives have started, and with NCCL all messages on the device
  int awaited_bucket = -1;             // the work's thread waits until this bucket is ready
  Request* awaited_request = nullptr;  // or until this request is complete
  int awaited_peer = -1;               // the peer of that request
  bool aborted = false;                // by ExchangeQueue::abort(), at any time
  std::optional<Failure> failure;      // set only if the queue tolerates failures
};

}  // namespace relaxc
