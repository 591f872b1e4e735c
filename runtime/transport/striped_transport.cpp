#include "transport/striped_transport.h"

#include <algorithm>
#include <utility>

namespace relaxc {
namespace {

// In bytes. A shorter part would gain nothing, since it fits into the first packets of a connection.
constexpr int64_t shortest_part = 16 << 10;

class StripedRequest final : public Request {
 public:
  explicit StripedRequest(std::vector<std::unique_ptr<Request>> parts) : parts_(std::move(parts)) {}
  bool wait(int ms) override {
    for (; complete_ < parts_.size(); ++complete_)
      if (!parts_[complete_]->wait(ms)) return false;
    return true;
  }
  void abort() override {
    for (auto& part : parts_) part->abort();
  }
  bool has_ended() override {
    return std::all_of(parts_.begin(), parts_.end(), [](const auto& part) { return part->has_ended(); });
  }

 private:
  const std::vector<std::unique_ptr<Request>> parts_;
  size_t complete_ = 0;
};

class StripedTransport final : public Transport {
 public:
  explicit StripedTransport(std::vector<std::unique_ptr<Transport>> transports) : transports_(std::move(transports)) {}

  std::unique_ptr<Request> send(const at::Tensor& bytes, int peer, int tag) override {
    return divide(as_bytes(bytes),
                  [&](Transport& transport, const at::Tensor& part) { return transport.send(part, peer, tag); });
  }
  std::unique_ptr<Request> receive(const at::Tensor& bytes, int peer, int tag) override {
    return divide(as_bytes(bytes),
                  [&](Transport& transport, const at::Tensor& part) { return transport.receive(part, peer, tag); });
  }
  std::unique_ptr<Request> all_reduce(const at::Tensor& values) override {
    return divide(values.view(-1),
                  [](Transport& transport, const at::Tensor& part) { return transport.all_reduce(part); });
  }

 private:
  // Messages are divided as bytes, since the sender and the receiver may use different dtypes.
  static at::Tensor as_bytes(const at::Tensor& tensor) { return tensor.view(-1).view(at::kByte); }

  // All workers of a message or a sum have tensors of the same size, so they divide them in the same way.
  template <typename Start>
  std::unique_ptr<Request> divide(const at::Tensor& tensor, Start start) {
    const int64_t most = static_cast<int64_t>(transports_.size());
    const int64_t count = std::clamp<int64_t>(tensor.nbytes() / shortest_part, 1, most);
    if (count == 1) return start(*transports_[0], tensor);
    std::vector<std::unique_ptr<Request>> parts;
    const std::vector<at::Tensor> tensors = tensor.tensor_split(count);
    for (int64_t i = 0; i < count; ++i) parts.push_back(start(*transports_[i], tensors[i]));
    return std::make_unique<StripedRequest>(std::move(parts));
  }

  const std::vector<std::unique_ptr<Transport>> transports_;
};

}  // namespace

std::unique_ptr<Transport> striped_transport(std::vector<std::unique_ptr<Transport>> transports) {
  return std::make_unique<StripedTransport>(std::move(transports));
}

}  // namespace relaxc
