#include "streams.h"

#include <condition_variable>
#include <deque>
#include <map>
#include <mutex>
#include <thread>
#include <utility>

#include "control.h"
#include "memory.h"
#include "pinned.h"

namespace mock_gpu {

struct Stream {
  int device;
  int number = -1;  // given at the first use, since torch creates streams by the dozen
  Clock clock;
  Time time;  // only the running task uses it
  std::deque<std::function<void()>> queue;
  bool is_running = false, has_thread = false;
  std::condition_variable has_work;
};

struct Marker {
  Clock clock;
  bool is_passed = false;
  int polls = 0;
  Time time = now();  // of the record, and then of the passing
};

namespace {

using Lock = std::unique_lock<std::mutex>;
constexpr int refused_polls = 2;
constexpr uintptr_t last_special_handle = 2;  // null, cudaStreamLegacy and cudaStreamPerThread

struct Streams {
  std::mutex mutex;  // of all streams and markers
  std::condition_variable marker_passed;
  std::vector<Stream*> used;
  std::map<int, Stream> defaults;
  Clock known;  // to the host
};

Streams& all() { return immortal<Streams>(); }

void run(Stream& stream, Lock& lock, std::function<void()> task) {
  struct Running {
    Stream& stream;
    Lock& lock;
    ~Running() {  // also if an operator throws
      lock.lock();
      stream.is_running = false;
      if (!stream.queue.empty()) stream.has_work.notify_one();
    }
  } running{stream, lock};
  stream.is_running = true;
  lock.unlock();
  std::exchange(task, nullptr)();  // destroyed without the lock, since it may hold tensors
}

void serve(Stream* stream) {
  for (Lock lock(all().mutex);;) {
    stream->has_work.wait(lock, [&] { return !stream->queue.empty() && !stream->is_running; });
    auto task = std::move(stream->queue.front());
    stream->queue.pop_front();
    try {
      run(*stream, lock, std::move(task));
    } catch (const std::exception& error) {
      report(std::string("an operation failed: ") + error.what());
    }
  }
}

void enqueue(Stream& stream, Lock& lock, std::function<void()> task, bool may_block) {
  if (!may_block && !stream.is_running && stream.queue.empty()) return run(stream, lock, std::move(task));
  stream.queue.push_back(std::move(task));
  if (!std::exchange(stream.has_thread, true)) std::thread(serve, &stream).detach();
  stream.has_work.notify_one();
}

Lock await(const Marker& marker) {
  Lock lock(all().mutex);
  all().marker_passed.wait(lock, [&] { return marker.is_passed; });
  return lock;
}

void learn(const Marker& marker) {
  if (all().known.includes(marker.clock)) return;
  all().known.join(marker.clock);
  complete_copies(all().known);
}

}  // namespace

int& current_device() {
  thread_local int device = 0;
  return device;
}

Stream* create_stream() { return new Stream{current_device()}; }

Stream& stream_of(void* handle) {
  Lock lock(all().mutex);
  const bool is_default = reinterpret_cast<uintptr_t>(handle) <= last_special_handle;
  Stream& stream = is_default ? all().defaults[current_device()] : *static_cast<Stream*>(handle);
  if (is_default) stream.device = current_device();
  if (stream.number < 0) {
    stream.number = all().used.size();
    all().used.push_back(&stream);
  }
  return stream;
}

int device_of(const Stream& stream) { return stream.device; }

bool is_idle(Stream& stream) {
  Lock lock(all().mutex);
  return !stream.is_running && stream.queue.empty();
}

Time& time_of(Stream& stream) { return stream.time; }

void submit(Stream& stream, const std::string& name, std::vector<Access> accesses, Work work, Duration duration, bool may_block) {
  for (const Access& access : accesses)
    if (access.bytes > 0 && is_device_address(access.address) && owner_of(access.address, access.bytes) == no_device)
      report("illegal access: " + name + " uses memory that is not allocated");
  Lock lock(all().mutex);
  stream.clock.join(all().known);
  stream.clock.tick(stream.number);
  auto operation = std::make_shared<const Operation>(Operation{name, stream.device, size_t(stream.number), stream.clock});
  auto task = [&stream, operation, duration, submitted = now(), accesses = std::move(accesses), work = std::move(work)] {
    stream.time = std::max(stream.time, submitted);
    check_accesses(operation, accesses);
    work(operation);
    std::this_thread::sleep_until(stream.time += duration);
  };
  enqueue(stream, lock, std::move(task), may_block || duration > Duration::zero());
}

std::shared_ptr<Marker> record(Stream& stream) {
  Lock lock(all().mutex);
  auto marker = std::make_shared<Marker>(Marker{stream.clock});
  const auto pass = [&stream, marker] {
    Lock lock(all().mutex);
    marker->time = stream.time = std::max(stream.time, marker->time);
    marker->is_passed = true;
    all().marker_passed.notify_all();
  };
  enqueue(stream, lock, pass, false);
  return marker;
}

void stream_wait(Stream& stream, const std::shared_ptr<Marker>& marker, bool orders) {
  Lock lock(all().mutex);
  if (orders) stream.clock.join(marker->clock);
  const auto wait = [&stream, marker] {
    const Lock lock = await(*marker);
    stream.time = std::max(stream.time, marker->time);
  };
  if (!marker->is_passed) enqueue(stream, lock, wait, true);
}

void host_wait(Marker& marker) {
  count("host_waits");
  const Lock lock = await(marker);
  learn(marker);
}

void host_wait_for_device() {
  count("host_waits");
  const std::vector<Stream*> streams = (Lock(all().mutex), std::vector(all().used));
  for (Stream* stream : streams) {
    if (stream->device != current_device()) continue;
    const auto marker = record(*stream);
    const Lock lock = await(*marker);
    learn(*marker);
  }
}

bool poll(Marker& marker) {
  Lock lock(all().mutex);
  if (!marker.is_passed) return false;
  if (!all().known.includes(marker.clock) && marker.polls++ < refused_polls) return false;
  learn(marker);
  return true;
}

std::optional<Time> time_of(const Marker& marker) {
  Lock lock(all().mutex);
  return marker.is_passed ? std::optional(marker.time) : std::nullopt;
}

void drain(Stream& stream) { await(*record(stream)); }

}  // namespace mock_gpu
