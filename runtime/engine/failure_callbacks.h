// Waits for the exchange thread, and calls Python during the wait and after a failure.
#pragma once
#include <ATen/record_function.h>

#include <chrono>
#include <functional>
#include <stdexcept>

#include "engine/exchange_queue.h"

namespace relaxc {

struct FailureCallbacks {
  // Called every 50 ms of a wait, with the seconds so far and the peer. Throws after a signal or the loss of a worker.
  std::function<void(double, int)> on_wait;
  // Called after an exchange failed. Throws.
  std::function<void(const Failure&)> on_failure;
  // Returns whether an exchange has failed or the step is void. If not, an exception of on_wait came from a signal.
  std::function<bool()> has_failed;

  [[noreturn]] void raise(const Failure& failure) const {
    on_failure(failure);
    throw std::runtime_error(failure.what);
  }

  // Calls `condition(ms)`, which waits at most `ms`, until it returns true. Returns the seconds of the wait. After a
  // failure it calls give_up() before it throws, since the training loop may then free the gradients.
  template <typename Condition>
  double wait(ExchangeQueue& queue, Condition condition) const {
    if (condition(0)) return 0;
    constexpr int slice_ms = 50;
    RECORD_FUNCTION("relaxc::wait", c10::ArrayRef<const c10::IValue>{});
    auto start = std::chrono::steady_clock::now();
    auto seconds = [&] { return std::chrono::duration<double>(std::chrono::steady_clock::now() - start).count(); };
    try {
      while (!condition(slice_ms)) {
        if (auto failure = queue.failure()) raise(*failure);
        on_wait(seconds(), queue.awaited_peer());
      }
    } catch (...) {
      if (has_failed()) queue.give_up();
      throw;
    }
    return seconds();
  }
};

}  // namespace relaxc
