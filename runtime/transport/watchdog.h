// A thread that polls the work on a device, and reports whether it has succeeded, failed or timed out.
#pragma once
#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <deque>
#include <functional>
#include <mutex>
#include <optional>
#include <string>
#include <thread>
#include <utility>

namespace relaxc {

// The entries must end in the order in which they were added.
class Watchdog {
 public:
  struct Entry {
    uint64_t iteration;
    int bucket;
    std::function<bool()> done;  // throws if the work failed
  };
  using OnFailure = std::function<void(const Entry&, const std::string& what)>;

  // The thread calls `on_failure` for the first entry that fails or times out, and then ends. An entry's timeout starts
  // when the entries before it have ended.
  Watchdog(std::chrono::milliseconds timeout, OnFailure on_failure)
      : timeout_(timeout), on_failure_(std::move(on_failure)) {
    thread_ = std::thread([this] { run(); });
  }
  ~Watchdog() { join(); }

  // Stops the thread, so that no further entry is confirmed. Any thread may call it.
  void stop() {
    {
      std::lock_guard<std::mutex> lock(mutex_);
      stopping_ = true;
    }
    wake_.notify_all();
    progress_.notify_all();
  }

  void join() {
    stop();
    if (thread_.joinable()) thread_.join();
  }

  void add(Entry entry) {
    std::lock_guard<std::mutex> lock(mutex_);
    entries_.push_back(std::move(entry));
    if (entries_.size() == 1) wake_.notify_all();
  }

  uint64_t added() const {
    std::lock_guard<std::mutex> lock(mutex_);
    return confirmed_ + entries_.size();
  }

  // Returns true as soon as the first `count` entries have succeeded, and false after `ms` or stop().
  bool wait_confirmed(uint64_t count, int ms) {
    std::unique_lock<std::mutex> lock(mutex_);
    if (confirmed_ >= count) return true;
    ++waiters_;
    wake_.notify_all();
    progress_.wait_for(lock, std::chrono::milliseconds(ms), [&] { return stopping_ || confirmed_ >= count; });
    --waiters_;
    return confirmed_ >= count;
  }

 private:
  using Clock = std::chrono::steady_clock;
  // A device does not notify the host, so the thread polls: often while the training loop waits, and seldom otherwise.
  static constexpr std::chrono::microseconds short_pause{50}, long_pause{5000};

  void run() {
    std::unique_lock<std::mutex> lock(mutex_);
    for (;;) {
      wake_.wait(lock, [&] { return stopping_ || !entries_.empty(); });
      const Clock::time_point end = Clock::now() + timeout_;
      std::optional<std::string> error;
      while (!stopping_ && !(error = outcome(entries_.front(), Clock::now() > end)))
        wake_.wait_for(lock, waiters_ > 0 ? short_pause : long_pause);
      if (stopping_) return;
      if (!error->empty()) {
        const Entry first = entries_.front();
        lock.unlock();
        return on_failure_(first, *error);
      }
      entries_.pop_front();
      ++confirmed_;
      progress_.notify_all();
    }
  }

  // Returns nullopt while the work runs, "" if it has succeeded, and the error message if it has failed.
  static std::optional<std::string> outcome(const Entry& entry, bool timed_out) {
    try {
      if (entry.done()) return "";
    } catch (const std::exception& error) {
      return error.what();
    }
    return timed_out ? std::optional<std::string>("timed out on the device") : std::nullopt;
  }

  const std::chrono::milliseconds timeout_;
  const OnFailure on_failure_;
  mutable std::mutex mutex_;
  std::condition_variable wake_;      // the thread waits here
  std::condition_variable progress_;  // other threads wait here
  std::deque<Entry> entries_;         // not yet confirmed
  uint64_t confirmed_ = 0;
  int waiters_ = 0;
  bool stopping_ = false;
  std::thread thread_;
};

}  // namespace relaxc
