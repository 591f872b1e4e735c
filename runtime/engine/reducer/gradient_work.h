// The exchange of the gradients of one backward pass. Autograd hooks add the gradients, and the exchange thread exchanges them.
#pragma once
#include <atomic>
#include <cstdint>
#include <memory>
#include <utility>
#include <vector>

#include "engine/reducer/encoded_bucket.h"
#include "engine/work.h"

namespace relaxc {

// Views of the residuals of one parameter. They have no elements if the exchange keeps none.
struct Residual {
  at::Tensor worker;  // of this worker's messages, for the whole parameter
  at::Tensor owner;   // of the means that this worker encodes, from element `owner_first`
  int64_t owner_first = 0;
  std::shared_ptr<const EncodedBucket> encoded = nullptr;  // if the parameter's bucket stays encoded
  at::TensorOptions options = {};                          // of the parameter
};

class GradientWork final : public Work {
 public:
  // `rounds` are by bucket. `residuals` are by parameter. They are undefined for a parameter that is in no bucket.
  GradientWork(std::shared_ptr<const ExchangeSchedule> schedule, uint64_t iteration, std::vector<uint64_t> rounds,
               std::shared_ptr<const std::vector<Residual>> residuals, int rank);

  std::vector<std::atomic<int>> pending;  // by bucket: gradients that are not ready yet

  // By parameter.
  std::vector<char> gradient_ready;  // its hook has run in this backward
  std::vector<at::Tensor> gradients;  // of encoded buckets: the tensor that is encoded and receives the result
  std::vector<char> unused;           // no gradient on this worker: it sends zeros and keeps its residual
  at::Tensor used_parameters;         // a byte each: 1 if this worker has a gradient, after the exchange if any worker has
  bool has_encoded = false;           // the reducer has encoded a bucket, and so changed its residuals
  bool is_restored = false;           // from a checkpoint: all results are in the flat buffers

  // The last bucket has no parameters: its piece exchanges `used_parameters`. Buffer w of the piece belongs to worker w.
  int usage_bucket() const { return static_cast<int>(schedule->buckets) - 1; }

  uint64_t round(int bucket) const override { return rounds_[bucket]; }
  char* value_address(const Segment& segment) const override { return address_of(gradients[segment.parameter], segment.first); }
  bool is_unused(int parameter) const override { return unused[parameter] != 0; }
  void on_start(const Piece& piece) override;
  void on_complete() override;
  bool completes_early(int bucket) const override { return bucket != usage_bucket(); }
  Targets decode(const EncodedBucket& bucket) const;  // to new, flat tensors

 private:
  void restore_owner_residual(int parameter, Targets& decoded);

  const std::vector<uint64_t> rounds_;
  const std::shared_ptr<const std::vector<Residual>> residuals_;
  const int rank_;
};

}  // namespace relaxc
