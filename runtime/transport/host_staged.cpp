#include "transport/host_staged.h"

#include <ATen/ATen.h>

#include <algorithm>
#include <stdexcept>
#include <utility>
#include <vector>

#include "kernels/streams.h"

namespace relaxc {
namespace {

// A message or sum in the memory of the host.
struct Staged {
  at::Tensor host;
  std::unique_ptr<Request> request;  // null until it is started
};

// `destination` is undefined for a message that is sent. A received tensor is copied to it on the stream of the thread that
// waits.
class StagedRequest final : public Request {
 public:
  StagedRequest(std::shared_ptr<Staged> staged, at::Tensor destination)
      : staged_(std::move(staged)), destination_(std::move(destination)) {}
  bool wait(int ms) override {
    if (!staged_->request) throw std::logic_error("wait() for a message whose group has not been started");
    if (!staged_->request->wait(ms)) return false;
    if (destination_.defined()) destination_.copy_(staged_->host, /*non_blocking=*/true);
    return true;
  }
  void abort() override {
    if (staged_->request) staged_->request->abort();
  }
  bool has_ended() override { return !staged_->request || staged_->request->has_ended(); }

 private:
  std::shared_ptr<Staged> staged_;
  at::Tensor destination_;
};

class HostStagedTransport final : public Transport {
 public:
  HostStagedTransport(std::unique_ptr<Transport> inner, c10::Device device) : inner_(std::move(inner)), device_(device) {}

  void begin_group(uint64_t, int) override { sends_.clear(); }  // drops the messages of a group that has failed

  void end_group() override {
    if (sends_.empty()) return;
    host_wait(copied_);
    for (Send& send : sends_) send.staged->request = inner_->send(send.staged->host, send.peer, send.tag);
    sends_.clear();
  }

  std::unique_ptr<Request> send(const at::Tensor& bytes, int peer, int tag) override {
    if (bytes.device() != device_) return inner_->send(bytes, peer, tag);
    const auto same = std::find_if(sends_.begin(), sends_.end(), [&](const Send& send) { return send.source.is_same(bytes); });
    auto staged = std::make_shared<Staged>(Staged{same == sends_.end() ? copy_to_host(bytes) : same->staged->host, nullptr});
    sends_.push_back({bytes, staged, peer, tag});
    return std::make_unique<StagedRequest>(std::move(staged), at::Tensor());
  }

  std::unique_ptr<Request> receive(const at::Tensor& bytes, int peer, int tag) override {
    if (bytes.device() != device_) return inner_->receive(bytes, peer, tag);
    at::Tensor host = host_buffer(bytes);
    return std::make_unique<StagedRequest>(std::make_shared<Staged>(Staged{host, inner_->receive(host, peer, tag)}), bytes);
  }

  std::unique_ptr<Request> all_reduce(const at::Tensor& values) override {
    if (values.device() != device_) return inner_->all_reduce(values);
    at::Tensor host = copy_to_host(values);
    host_wait(copied_);
    return std::make_unique<StagedRequest>(std::make_shared<Staged>(Staged{host, inner_->all_reduce(host)}), values);
  }

 private:
  struct Send {
    at::Tensor source;
    std::shared_ptr<Staged> staged;
    int peer, tag;
  };

  at::Tensor host_buffer(const at::Tensor& like) const {
    return at::empty(like.sizes(), at::TensorOptions().dtype(like.dtype()).pinned_memory(is_asynchronous(device_)));
  }

  // Starts the copy. The host must wait for `copied_` before it reads the result.
  at::Tensor copy_to_host(const at::Tensor& tensor) {
    at::Tensor host = host_buffer(tensor);
    host.copy_(tensor, /*non_blocking=*/true);
    copied_ = record_event(device_);
    return host;
  }

  const std::unique_ptr<Transport> inner_;
  const c10::Device device_;
  std::vector<Send> sends_;  // of the group that has begun
  StreamEvent copied_;       // recorded after the last copy to the host
};

}  // namespace

std::unique_ptr<Transport> host_staged_transport(std::unique_ptr<Transport> inner, c10::Device device) {
  return std::make_unique<HostStagedTransport>(std::move(inner), device);
}

}  // namespace relaxc
