#include "transport/host_staged.h"

#include <ATen/ATen.h>

#include <utility>

#include "kernels/streams.h"

namespace relaxc {
namespace {

// `destination` is undefined for a message that is sent. A received tensor is copied to it on the stream of the thread that
// waits.
class StagedRequest final : public Request {
 public:
  StagedRequest(std::unique_ptr<Request> inner, at::Tensor host, at::Tensor destination)
      : inner_(std::move(inner)), host_(std::move(host)), destination_(std::move(destination)) {}
  bool wait(int ms) override {
    if (!inner_->wait(ms)) return false;
    if (destination_.defined()) destination_.copy_(host_, /*non_blocking=*/true);
    return true;
  }
  void abort() override { inner_->abort(); }

 private:
  std::unique_ptr<Request> inner_;
  at::Tensor host_, destination_;
};

class HostStagedTransport final : public Transport {
 public:
  HostStagedTransport(std::unique_ptr<Transport> inner, c10::Device device) : inner_(std::move(inner)), device_(device) {}

  std::unique_ptr<Request> send(const at::Tensor& bytes, int peer, int tag) override {
    if (bytes.device() != device_) return inner_->send(bytes, peer, tag);
    at::Tensor host = copy_to_host(bytes);
    return std::make_unique<StagedRequest>(inner_->send(host, peer, tag), host, at::Tensor());
  }

  std::unique_ptr<Request> receive(const at::Tensor& bytes, int peer, int tag) override {
    if (bytes.device() != device_) return inner_->receive(bytes, peer, tag);
    at::Tensor host = host_buffer(bytes);
    return std::make_unique<StagedRequest>(inner_->receive(host, peer, tag), host, bytes);
  }

  std::unique_ptr<Request> all_reduce(const at::Tensor& values) override {
    if (values.device() != device_) return inner_->all_reduce(values);
    at::Tensor host = copy_to_host(values);
    return std::make_unique<StagedRequest>(inner_->all_reduce(host), host, values);
  }

 private:
  at::Tensor host_buffer(const at::Tensor& like) const {
    return at::empty(like.sizes(), at::TensorOptions().dtype(like.dtype()).pinned_memory(is_asynchronous(device_)));
  }

  // Waits until the copy is complete, since `inner` reads the buffer at once.
  at::Tensor copy_to_host(const at::Tensor& tensor) const {
    at::Tensor host = host_buffer(tensor);
    host.copy_(tensor, /*non_blocking=*/true);
    host_wait(record_event(device_));
    return host;
  }

  const std::unique_ptr<Transport> inner_;
  const c10::Device device_;
};

}  // namespace

std::unique_ptr<Transport> host_staged_transport(std::unique_ptr<Transport> inner, c10::Device device) {
  return std::make_unique<HostStagedTransport>(std::move(inner), device);
}

}  // namespace relaxc
