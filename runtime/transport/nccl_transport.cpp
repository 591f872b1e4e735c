// Messages over NCCL, or over any backend that has no tags and sends messages in groups (ncclGroupStart, ncclGroupEnd).
//
// NCCL requires that all workers start their groups in the same order, with matching messages. The exchange thread keeps the
// order, and the schedule makes the messages match.
#include "transport/nccl_transport.h"

#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <torch/csrc/distributed/c10d/ProcessGroup.hpp>
#include <torch/csrc/distributed/c10d/Work.hpp>

#include <atomic>
#include <stdexcept>
#include <utility>
#include <vector>

#include "transport/watchdog.h"

namespace relaxc {
namespace {

using C10dWork = c10::intrusive_ptr<c10d::Work>;

// A message of a group. All messages of a group complete together. wait() makes the current stream wait, not the host.
class GroupedRequest final : public Request {
 public:
  explicit GroupedRequest(std::shared_ptr<C10dWork> work) : work_(std::move(work)) {}
  bool wait(int) override {
    if (!*work_) throw std::logic_error("wait() for a message whose group has not been started");
    if (!(*work_)->wait()) throw std::runtime_error("aborted");
    return true;
  }
  void abort() override {}  // a single message can't be aborted, only the transport

 private:
  std::shared_ptr<C10dWork> work_;  // set when the group is started
};

class GroupedTransport final : public Transport {
 public:
  GroupedTransport(c10::intrusive_ptr<c10d::ProcessGroup> group, c10::Device device, std::chrono::milliseconds timeout,
                   std::unique_ptr<Transport> inner)
      : group_(std::move(group)),
        backend_(group_->getBackend(device.type())),
        device_(device),
        inner_(std::move(inner)),
        watchdog_(timeout, [this](const Watchdog::Entry& entry, const std::string& what) {
          const bool first = !aborted_.exchange(true);
          if (on_failure) on_failure(entry.iteration, entry.bucket, what);
          if (first) backend_->abort();
        }) {}

  bool matches_by_order() const override { return true; }

  void begin_group(uint64_t iteration, int bucket) override {
    iteration_ = iteration;
    bucket_ = bucket;
    messages_.clear();
    group_work_ = std::make_shared<C10dWork>();
  }

  void end_group() override {
    if (messages_.empty()) return;
    backend_->startCoalescing();
    for (auto& [bytes, peer, is_send] : messages_) {
      std::vector<at::Tensor> tensors{bytes};
      if (is_send)
        backend_->send(tensors, peer, 0);
      else
        backend_->recv(tensors, peer, 0);
    }
    *group_work_ = backend_->endCoalescing();
    messages_.clear();
    watch(*group_work_);
  }

  std::unique_ptr<Request> send(const at::Tensor& bytes, int peer, int tag) override {
    return is_on_device(bytes) ? add_message(bytes, peer, true) : inner_->send(bytes, peer, tag);
  }

  std::unique_ptr<Request> receive(const at::Tensor& bytes, int peer, int tag) override {
    return is_on_device(bytes) ? add_message(bytes, peer, false) : inner_->receive(bytes, peer, tag);
  }

  std::unique_ptr<Request> all_reduce(const at::Tensor& values) override {
    if (!is_on_device(values)) return inner_->all_reduce(values);
    std::vector<at::Tensor> tensors{values};
    C10dWork work = backend_->allreduce(tensors);
    watch(work);
    return std::make_unique<GroupedRequest>(std::make_shared<C10dWork>(std::move(work)));
  }

  bool is_idle() const override { return watchdog_.empty(); }

  void abort() override {
    inner_->abort();
    watchdog_.stop();
    if (!aborted_.exchange(true)) backend_->abort();
  }

 private:
  struct Message {
    at::Tensor bytes;
    int peer;
    bool is_send;
  };

  bool is_on_device(const at::Tensor& tensor) const { return tensor.device() == device_; }

  std::unique_ptr<Request> add_message(const at::Tensor& bytes, int peer, bool is_send) {
    messages_.push_back({bytes, peer, is_send});
    return std::make_unique<GroupedRequest>(group_work_);
  }

  void watch(const C10dWork& work) {
    watchdog_.add({iteration_, bucket_, [work] {
                     if (!work->isCompleted()) return false;
                     if (work->exception()) std::rethrow_exception(work->exception());
                     return true;
                   }});
  }

  const c10::intrusive_ptr<c10d::ProcessGroup> group_;
  const c10::intrusive_ptr<c10d::Backend> backend_;
  const c10::Device device_;
  const std::unique_ptr<Transport> inner_;
  uint64_t iteration_ = 0;
  int bucket_ = -1;
  std::vector<Message> messages_;  // of the group that has begun
  std::shared_ptr<C10dWork> group_work_;
  std::atomic<bool> aborted_{false};
  Watchdog watchdog_;  // the last member, so that its thread ends before the others are destroyed
};

}  // namespace

std::unique_ptr<Transport> nccl_transport(c10::intrusive_ptr<c10d::ProcessGroup> group, c10::Device device,
                                          std::chrono::milliseconds timeout, std::unique_ptr<Transport> inner) {
  return std::make_unique<GroupedTransport>(std::move(group), device, timeout, std::move(inner));
}

}  // namespace relaxc
