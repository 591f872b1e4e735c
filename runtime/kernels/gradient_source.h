// The interface through which the runtime reaches one parameter of the model: its weights and its gradient.
#pragma once
#include <ATen/core/Tensor.h>

#include <cstdint>
#include <functional>

namespace relaxc {

// AutogradSource implements this class for ordinary parameters, ShardedSource for parameters of which a worker holds a
// part, and OffloadedSource for copies of either kind in host memory.
class GradientSource {
 public:
  virtual ~GradientSource() = default;

  // The Parameter object that the model and the optimizer hold.
  virtual const at::Tensor& parameter() const = 0;
  // This worker's part of the parameter. Kernels read and write its memory.
  virtual const at::Tensor& local() const = 0;
  // The gradient of the local part. Undefined if there is none.
  virtual at::Tensor grad() const = 0;
  virtual void set_grad(at::Tensor grad) = 0;
  // The shape of the whole parameter, and the position of the first local element in it.
  virtual at::IntArrayRef shape() const = 0;
  virtual int64_t offset() const = 0;
  // Whether `.grad` may be replaced by a view of its bucket, which saves memory and a copy.
  virtual bool grad_as_bucket_view() const = 0;

  // These functions matter only if grad() is a copy of the user's gradient. fetch_grad() starts to update the copy,
  // which may be used once grad_has_arrived() returns true. store_grad() starts to copy the values back.
  virtual void fetch_grad() {}
  virtual bool grad_has_arrived(bool /*wait*/) { return true; }
  virtual void store_grad() {}

  struct Hooks {
    std::function<void()> before;       // runs in each backward pass before anything is added to the gradient
    std::function<void()> on_ready;     // runs as soon as the gradient is complete
    std::function<void()> on_compiled;  // throws; compiled autograd can't run the other hooks, and calls this one
  };
  virtual void connect(Hooks hooks) = 0;
  virtual void disconnect() = 0;
  // Whether the hooks still run. Converting the parameter to another dtype or storage disconnects them.
  virtual bool connected() const = 0;
};

}  // namespace relaxc
