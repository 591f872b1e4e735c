// The GradientSource of a parameter for which autograd accumulates a gradient, as in every model that is not sharded.
#pragma once
#include <torch/csrc/autograd/function.h>
#include <torch/csrc/autograd/variable.h>

#include <functional>
#include <memory>

#include "kernels/gradient_source.h"

namespace relaxc {

class AutogradSource final : public GradientSource {
 public:
  AutogradSource(at::Tensor parameter, bool grad_as_bucket_view)
      : parameter_(std::move(parameter)), grad_as_bucket_view_(grad_as_bucket_view) {}

  const at::Tensor& parameter() const override { return parameter_; }
  const at::Tensor& local() const override { return parameter_; }
  at::Tensor grad() const override { return parameter_.grad(); }
  void set_grad(at::Tensor grad) override { parameter_.mutable_grad() = std::move(grad); }
  at::IntArrayRef shape() const override { return parameter_.sizes(); }
  int64_t offset() const override { return 0; }
  bool grad_as_bucket_view() const override { return grad_as_bucket_view_; }

  void connect(Hooks hooks) override;
  void disconnect() override;
  bool connected() const override;

 private:
  at::Tensor parameter_;
  bool grad_as_bucket_view_;
  // The type of the pointer depends on the version of torch.
  decltype(torch::autograd::impl::grad_accumulator(at::Tensor())) accumulator_;
  uintptr_t hook_ = 0;
  const torch::autograd::FunctionPreHook* pre_hook_ = nullptr;
};

// Returns a hook that calls `run` after a node of the autograd graph. The hook throws under compiled autograd.
std::unique_ptr<torch::autograd::FunctionPostHook> post_hook(std::function<void()> run);

}  // namespace relaxc
