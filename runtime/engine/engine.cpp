#include "engine/engine.h"

#include <algorithm>
#include <stdexcept>
#include <string>
#include <utility>

namespace relaxc {

Engine::Engine(std::shared_ptr<ExchangeQueue> queue, bool tolerates_failures) : queue_(std::move(queue)) {
  queue_->tolerates_failures = tolerates_failures;
  queue_->start();
}

std::shared_ptr<PersistentExchange> Engine::make_exchange(std::vector<Piece> pieces) const {
  auto schedule = std::make_shared<ExchangeSchedule>();
  for (Piece& piece : pieces) {
    // NCCL runs a direct sum as an all-reduce. The piece must lose its buffers too: they are in host memory, and
    // wait_launched() does not wait for a piece with buffers there.
    if (queue_->is_ordered() && piece.sum.defined() && !piece.is_broadcast)
      piece = Piece{piece.bucket, {}, {}, std::move(piece.sum)};
    if (piece.is_all_reduce()) piece.hosts = hosts;
    if (piece.bucket < 0 || static_cast<size_t>(piece.bucket) + 1 < schedule->buckets)
      throw std::invalid_argument("the pieces of an exchange are not in the order of their buckets");
    schedule->buckets = piece.bucket + 1;
    schedule->has_collectives |= piece.is_collective();
  }
  schedule->pieces = std::move(pieces);
  return std::make_shared<PersistentExchange>(PersistentExchange{std::move(schedule), nullptr});
}

void Engine::start(PersistentExchange& exchange, uint64_t iteration, std::vector<double> weights, bool deferred,
                   std::optional<uint64_t> tag) {
  wait_reusable(exchange);
  if (auto failure = queue_->failure()) callbacks.raise(*failure);
  auto work = std::make_shared<Work>(exchange.schedule, iteration);
  work->weights = std::move(weights);
  work->tag = tag.value_or(iteration);
  std::fill(work->ready.begin(), work->ready.end(), 1);
  if (deferred)
    for (const Piece& piece : exchange.schedule->pieces) work->ready[piece.bucket] = 0;  // empty buckets stay ready
  else
    std::fill(work->ready_events.begin(), work->ready_events.end(), record_event(queue_->device()));
  queue_->push(work);
  exchange.last_work = std::move(work);
  wait_launched();
}

void Engine::mark_ready(PersistentExchange& exchange, int bucket) {
  if (!exchange.last_work || bucket < 0)
    throw std::invalid_argument("the exchange was not started, or the bucket is negative");
  if (static_cast<size_t>(bucket) < exchange.schedule->buckets) queue_->mark_ready(*exchange.last_work, bucket);
  wait_launched();
}

template <typename Condition>
void Engine::wait_until(Condition condition) {
  queue_->counters.exposed_ns += static_cast<uint64_t>(1e9 * callbacks.wait(*queue_, condition));
}

void Engine::wait_launched() {
  wait_until([&](int ms) { return queue_->wait_launched(ms); });
}

void Engine::wait(const PersistentExchange& exchange, int bucket) {
  auto work = exchange.last_work;
  if (!work) return;
  const int buckets = static_cast<int>(exchange.schedule->buckets);
  for (int b = 0; b < buckets; ++b)
    if (!queue_->is_ready(*work, b))
      throw std::logic_error("wait() for an exchange while bucket " + std::to_string(b) + " is deferred");
  for (int b = 0; b < buckets; ++b) {
    if (bucket >= 0 && bucket != b) continue;
    wait_until([&](int ms) { return queue_->wait_complete(*work, b, ms); });
    queue_->stream_wait_complete(*work, b);
  }
}

void Engine::wait_reusable(const PersistentExchange& exchange) {
  auto work = exchange.last_work;
  if (!work) return;
  wait_until([&](int ms) { return queue_->wait_finished(*work, ms); });
  queue_->stream_wait_finished(*work);
}

bool Engine::is_done(const PersistentExchange& exchange) const {
  if (!exchange.last_work) return true;
  if (!queue_->is_finished(*exchange.last_work)) return false;
  queue_->stream_wait_finished(*exchange.last_work);
  return true;
}

void Engine::wait_on_stream(const PersistentExchange& exchange, int bucket) {
  auto work = exchange.last_work;
  const std::vector<Piece>& pieces = exchange.schedule->pieces;
  const auto is_awaited = [&](const Piece& piece) { return bucket < 0 || piece.bucket == bucket; };
  if (!work || std::none_of(pieces.begin(), pieces.end(), is_awaited)) return;
  if (bucket < 0 ? !queue_->is_finished(*work) : !queue_->is_complete(*work, bucket)) {
    if (auto failure = queue_->failure()) callbacks.raise(*failure);
    throw std::logic_error("wait_on_stream() for a result whose kernels have not been launched");
  }
  if (bucket < 0)
    queue_->stream_wait_finished(*work);
  else
    queue_->stream_wait_complete(*work, bucket);
}

std::optional<Failure> Engine::failure(const PersistentExchange& exchange) const {
  return exchange.last_work ? queue_->failure_of(*exchange.last_work) : std::nullopt;
}

void Engine::abort(const PersistentExchange& exchange) {
  if (exchange.last_work) queue_->abort(exchange.last_work);
}

void Engine::drain() {
  wait_until([&](int ms) { return queue_->wait_idle(ms); });
  queue_->stream_wait_idle();
}

}  // namespace relaxc
