// Tagged messages over a c10d process group. It calls the Backend, since some methods of ProcessGroup are deprecated.
#include "transport/c10d_transport.h"

#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <torch/csrc/distributed/c10d/ProcessGroup.hpp>
#include <torch/csrc/distributed/c10d/Work.hpp>

#include <chrono>
#include <future>
#include <list>
#include <mutex>
#include <stdexcept>
#include <thread>
#include <utility>
#include <vector>

namespace relaxc {
namespace {

class Message final : public Request {
 public:
  explicit Message(c10::intrusive_ptr<c10d::Work> work) : work_(std::move(work)) {}
  bool wait(int) override {
    if (!work_->wait()) throw std::runtime_error("aborted");
    return has_ended_ = true;
  }
  void abort() override { work_->abort(); }

  // Only wait() tells whether a Gloo message has ended, and a wait that times out closes all connections. So a second
  // thread aborts the wait if it doesn't return within a millisecond. The message itself stays in flight.
  bool has_ended() override {
    if (has_ended_) return true;
    std::promise<void> returned;
    std::thread aborter([this, waiting = returned.get_future()] {
      if (waiting.wait_for(std::chrono::milliseconds(1)) == std::future_status::timeout) work_->abort();
    });
    try {
      has_ended_ = work_->wait();
    } catch (const std::exception&) {
      has_ended_ = true;
    }
    returned.set_value();
    aborter.join();
    return has_ended_;
  }

 private:
  c10::intrusive_ptr<c10d::Work> work_;
  bool has_ended_ = false;
};

// Keeps a process group alive while it has an unfinished collective that nobody waits for. The group's destructor would
// join the collective's thread, which may wait for a failed worker until the timeout.
class AbandonedGroups {
 public:
  static AbandonedGroups& of_process() {
    static auto* groups = new AbandonedGroups;  // never destroyed, so that the process can end at once
    return *groups;
  }
  void add(c10::intrusive_ptr<c10d::Work> work, c10::intrusive_ptr<c10d::ProcessGroup> group) {
    const std::lock_guard<std::mutex> lock(mutex_);
    entries_.emplace_back(std::move(work), std::move(group));
  }
  // Frees the threads and sockets of the groups whose collectives have ended.
  void release_completed() {
    std::list<Entry> completed;  // destroyed after the lock is released
    const std::lock_guard<std::mutex> lock(mutex_);
    for (auto next = entries_.begin(); next != entries_.end();) {
      const auto entry = next++;
      if (entry->first->isCompleted()) completed.splice(completed.end(), entries_, entry);
    }
  }

 private:
  using Entry = std::pair<c10::intrusive_ptr<c10d::Work>, c10::intrusive_ptr<c10d::ProcessGroup>>;
  std::mutex mutex_;
  std::list<Entry> entries_;
};

class Collective final : public Request {
 public:
  Collective(c10::intrusive_ptr<c10d::Work> work, c10::intrusive_ptr<c10d::ProcessGroup> group)
      : work_(std::move(work)), group_(std::move(group)) {}
  ~Collective() override {
    if (!work_->isCompleted()) AbandonedGroups::of_process().add(work_, group_);
  }
  bool wait(int ms) override {
    try {
      work_->wait(std::chrono::milliseconds(ms));
    } catch (const std::exception&) {
      if (!work_->isCompleted()) return false;  // only `ms` has passed
      work_->wait();                            // throws if the work failed; it may have ended just after `ms`
    }
    return true;
  }
  void abort() override {}

 private:
  c10::intrusive_ptr<c10d::Work> work_;
  c10::intrusive_ptr<c10d::ProcessGroup> group_;
};

class C10dTransport final : public Transport {
 public:
  explicit C10dTransport(c10::intrusive_ptr<c10d::ProcessGroup> group)
      : group_(std::move(group)), backend_(group_->getBackend(c10::DeviceType::CPU)) {}

  std::unique_ptr<Request> send(const at::Tensor& bytes, int peer, int tag) override {
    std::vector<at::Tensor> tensors{bytes};
    return std::make_unique<Message>(backend_->send(tensors, peer, tag));
  }

  std::unique_ptr<Request> receive(const at::Tensor& bytes, int peer, int tag) override {
    std::vector<at::Tensor> tensors{bytes};
    return std::make_unique<Message>(backend_->recv(tensors, peer, tag));
  }

  std::unique_ptr<Request> all_reduce(const at::Tensor& values) override {
    std::vector<at::Tensor> tensors{values};
    return std::make_unique<Collective>(backend_->allreduce(tensors), group_);
  }

 private:
  c10::intrusive_ptr<c10d::ProcessGroup> group_;
  c10::intrusive_ptr<c10d::Backend> backend_;
};

}  // namespace

std::unique_ptr<Transport> c10d_transport(c10::intrusive_ptr<c10d::ProcessGroup> group) {
  AbandonedGroups::of_process().release_completed();  // each change of members makes new transports
  return std::make_unique<C10dTransport>(std::move(group));
}

}  // namespace relaxc
