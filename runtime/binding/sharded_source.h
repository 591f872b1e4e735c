// The GradientSource of a DTensor, a parameter of which each worker holds a part.
#pragma once
#include <torch/csrc/utils/pybind.h>

#include "kernels/gradient_source.h"

namespace relaxc {

// Only Python has access to the local part of a DTensor. `part` is a ShardedParameter
// (relaxc/training/model/sharded_parameter.py).
class ShardedSource final : public GradientSource {
 public:
  explicit ShardedSource(pybind11::object part);
  ~ShardedSource() override;
  ShardedSource(const ShardedSource&) = delete;
  ShardedSource& operator=(const ShardedSource&) = delete;

  const at::Tensor& parameter() const override { return parameter_; }
  const at::Tensor& local() const override { return local_; }
  at::Tensor grad() const override;
  void set_grad(at::Tensor grad) override;
  at::IntArrayRef shape() const override { return parameter_.sizes(); }
  int64_t offset() const override { return offset_; }
  bool grad_as_bucket_view() const override { return true; }  // a sharded model has little memory to spare

  // FSDP calls the hooks itself, so they also work under compiled autograd, and `on_compiled` is never called.
  void connect(Hooks hooks) override;
  void disconnect() override;
  bool connected() const override;

 private:
  pybind11::object part_;
  at::Tensor parameter_, local_;
  int64_t offset_;
};

}  // namespace relaxc
