// Starts exchanges on an ExchangeQueue, and waits for them. All exchanges of a plan run on such engines.
#pragma once
#include <cstdint>
#include <memory>
#include <optional>
#include <vector>

#include "engine/exchange_queue.h"
#include "engine/failure_callbacks.h"

namespace relaxc {

// An exchange that is prepared once and started many times, like a persistent request of MPI.
struct PersistentExchange {
  std::shared_ptr<const ExchangeSchedule> schedule;
  std::shared_ptr<Work> last_work;  // null before the first start
};

class Engine {
 public:
  // Starts the first exchange thread.
  explicit Engine(std::shared_ptr<ExchangeQueue> queue, bool tolerates_failures = false);

  FailureCallbacks callbacks;
  std::shared_ptr<const Hosts> hosts;  // null unless each host acts as one worker

  // Throws std::invalid_argument if the pieces are not in the order of their buckets.
  std::shared_ptr<PersistentExchange> make_exchange(std::vector<Piece> pieces) const;

  // Calls wait_reusable(), and then starts the exchange again. If `deferred`, a bucket is sent only after its
  // mark_ready(). `tag` tells the messages of this start from the messages of other starts. It defaults to `iteration`.
  void start(PersistentExchange& exchange, uint64_t iteration, std::vector<double> weights, bool deferred,
             std::optional<uint64_t> tag = {});
  void mark_ready(PersistentExchange& exchange, int bucket);
  // Waits for the result of a bucket, or of all buckets (-1). Throws std::logic_error if mark_ready() is missing for
  // any bucket, because the pipeline may have to send that bucket first.
  void wait(const PersistentExchange& exchange, int bucket);
  // Waits for all results and for the end of all sends. The buffers of the exchange may then be written again.
  void wait_reusable(const PersistentExchange& exchange);
  bool is_done(const PersistentExchange& exchange) const;  // whether wait_reusable() would return at once
  // Like wait() for a bucket, or like wait_reusable() for -1, but only the current stream waits. The result may be wrong
  // until a later wait of the host has confirmed it. This needs NCCL, and a ready bucket without an all-reduce.
  void wait_on_stream(const PersistentExchange& exchange, int bucket);

  // These two functions need `tolerates_failures`; see ExchangeQueue.
  std::optional<Failure> failure(const PersistentExchange& exchange) const;
  void abort(const PersistentExchange& exchange);

  void drain();  // waits until nothing is in flight

 private:
  template <typename Condition>
  void wait_until(Condition condition);
  void wait_launched();

  std::shared_ptr<ExchangeQueue> queue_;
};

}  // namespace relaxc
