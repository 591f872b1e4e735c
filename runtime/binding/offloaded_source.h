// The GradientSource for attach(..., offload=True): the parameter is on a GPU, but the plan's kernels run on the CPU.
#pragma once
#include <torch/csrc/utils/pybind.h>

#include <memory>
#include <utility>

#include "kernels/gradient_source.h"

namespace relaxc {

// local() and grad() are copies in host memory. `gradient` is a HostGradient (relaxc/training/exchange/offload.py),
// which copies the gradient in both directions. The autograd hook is registered on `on_device`.
class OffloadedSource final : public GradientSource {
 public:
  OffloadedSource(std::shared_ptr<GradientSource> on_device, at::Tensor local, pybind11::object gradient)
      : on_device_(std::move(on_device)), local_(std::move(local)), gradient_(std::move(gradient)) {}
  ~OffloadedSource() override;
  OffloadedSource(const OffloadedSource&) = delete;
  OffloadedSource& operator=(const OffloadedSource&) = delete;

  const at::Tensor& parameter() const override { return on_device_->parameter(); }
  const at::Tensor& local() const override { return local_; }
  at::Tensor grad() const override { return grad_; }
  void set_grad(at::Tensor grad) override { grad_ = std::move(grad); }
  at::IntArrayRef shape() const override { return on_device_->shape(); }
  int64_t offset() const override { return on_device_->offset(); }
  bool grad_as_bucket_view() const override { return false; }

  void fetch_grad() override;
  bool grad_has_arrived(bool wait) override;
  void store_grad() override;

  void connect(Hooks hooks) override { on_device_->connect(std::move(hooks)); }
  void disconnect() override { on_device_->disconnect(); }
  bool connected() const override { return on_device_->connected(); }

 private:
  const std::shared_ptr<GradientSource> on_device_;
  at::Tensor local_, grad_;
  pybind11::object gradient_;
};

}  // namespace relaxc
