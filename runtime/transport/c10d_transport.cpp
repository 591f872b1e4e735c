// Tagged messages over a c10d process group. The calls go to its Backend, since some of ProcessGroup's are deprecated.
#include "transport/c10d_transport.h"

#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <torch/csrc/distributed/c10d/ProcessGroup.hpp>
#include <torch/csrc/distributed/c10d/Work.hpp>

#include <chrono>
#include <stdexcept>
#include <utility>
#include <vector>

namespace relaxc {
namespace {

class Message final : public Request {
 public:
  explicit Message(c10::intrusive_ptr<c10d::Work> work) : work_(std::move(work)) {}
  bool wait(int) override {
    if (!work_->wait()) throw std::runtime_error("aborted");
    return true;
  }
  void abort() override { work_->abort(); }

 private:
  c10::intrusive_ptr<c10d::Work> work_;
};

// A collective runs on a thread of its process group, and the destructor of the group joins that thread. If the thread still
// waits for a failed worker, the process could not end before the timeout. Then the group is leaked instead.
class Collective final : public Request {
 public:
  Collective(c10::intrusive_ptr<c10d::Work> work, c10::intrusive_ptr<c10d::ProcessGroup> group)
      : work_(std::move(work)), group_(std::move(group)) {}
  ~Collective() override {
    if (!work_->isCompleted()) group_.release();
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
  return std::make_unique<C10dTransport>(std::move(group));
}

}  // namespace relaxc
