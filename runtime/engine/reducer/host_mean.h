// Averages the gradients over the processes of a host, before the reducer sees them (see relaxc/schedule/hosts.py).
//
// The gradients are all-reduced in buckets. A process starts the all-reduce of a bucket, then waits for the bucket
// before it, and writes the means of that earlier bucket to .grad:
//
//   start 0;  start 1, wait for 0;  start 2, wait for 1;  wait for 2
//
// This order doesn't depend on timing, so all processes launch their messages in the same order, as NCCL requires. At
// most two buckets have memory at a time.
#pragma once
#include <ATen/core/Tensor.h>

#include <functional>
#include <memory>
#include <optional>
#include <vector>

#include "engine/engine.h"
#include "kernels/gradient_source.h"

namespace relaxc {

class HostMean {
 public:
  struct Bucket {
    std::vector<int> parameters;  // they all have the same dtype
    double factor;                // multiplies each gradient before the sum, for example 1/4 for 4 processes
  };
  // Called with a parameter's number when its .grad has the mean. Not called if no process of the host has a gradient.
  using OnMean = std::function<void(int)>;

  // `engine` connects the processes of the host, and must outlive this object. The buckets are allocated on `device`.
  HostMean(Engine& engine, c10::Device device, std::vector<std::shared_ptr<GradientSource>> sources,
           std::vector<Bucket> buckets);

  // Called when a backward pass begins. Returns whether buckets may be sent before finish().
  std::function<bool()> may_overlap;
  // Called before the first bucket of a pass is sent. relaxc/training/runner/host_processes.py explains both calls.
  std::function<void()> before_sending;

  void begin(uint64_t iteration);  // at the first gradient of a backward pass
  // Notes that a parameter's gradient is ready, and sends the complete buckets. Returns false if the parameter's bucket
  // has already been sent, which means that this is the parameter's second gradient in the pass.
  bool add(int parameter, const OnMean& on_mean);
  // Sends the remaining buckets at the end of the pass. A parameter that the pass has not reached contributes the .grad
  // of an earlier micro-batch, or zeros if it has no .grad.
  void finish(const OnMean& on_mean);
  bool has_sent() const { return sent_ > 0; }

 private:
  // A bucket whose all-reduce has started. Its buffer holds the gradients, followed by one flag for each parameter.
  struct Sum {
    size_t bucket;
    std::shared_ptr<PersistentExchange> exchange;
    std::vector<at::Tensor> views;  // for each parameter, its gradient in the buffer
    at::Tensor counts;              // the flags; after the all-reduce a flag is 0 only if no process has a gradient
  };

  bool has_gradient(int parameter) const;
  Sum start(size_t bucket);
  void send_next(const OnMean& on_mean);
  void complete(const Sum& sum, const OnMean& on_mean);

  Engine& engine_;
  const c10::Device device_;
  const std::vector<std::shared_ptr<GradientSource>> sources_;
  const std::vector<Bucket> buckets_;
  std::vector<size_t> bucket_of_;  // for each parameter, the number of its bucket

  // The state of one backward pass.
  uint64_t iteration_ = 0;
  bool overlaps_ = false;
  std::vector<char> is_ready_;   // for each parameter, whether this pass has computed its gradient
  std::vector<size_t> pending_;  // for each bucket, the number of gradients that are not ready
  size_t sent_ = 0;              // the number of buckets that have been started
  std::optional<Sum> in_flight_;
};

}  // namespace relaxc
