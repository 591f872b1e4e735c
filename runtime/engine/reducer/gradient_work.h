// The gradient exchange of one backward pass. Autograd hooks add the gradients, and the exchange thread sends them.
#pragma once
#include <atomic>
#include <cstdint>
#include <memory>
#include <vector>

#include "engine/reducer/encoded_bucket.h"
#include "engine/work.h"

namespace relaxc {

// Views of one parameter's residuals, the compression errors that error feedback adds to the next message. The views
// are empty without error feedback.
struct Residual {
  at::Tensor worker;  // the error of this worker's own message, for the whole parameter
  at::Tensor owner;   // the error of the means that this worker encodes, from element `owner_first` on
  int64_t owner_first = 0;
  std::shared_ptr<const EncodedBucket> encoded = nullptr;  // set if the parameter's bucket stays encoded
  at::TensorOptions options = {};                          // the dtype and the device of the parameter
};

class GradientWork final : public Work {
 public:
  // `rounds` has an element for each bucket, and `residuals` for each parameter (undefined if it is in no bucket).
  GradientWork(std::shared_ptr<const ExchangeSchedule> schedule, uint64_t iteration, std::vector<uint64_t> rounds,
               std::shared_ptr<const std::vector<Residual>> residuals, int rank);

  std::vector<std::atomic<int>> pending;  // by bucket: gradients that are not ready yet

  // By parameter.
  std::vector<char> gradient_ready;   // whether its hook has run in this backward pass
  std::vector<at::Tensor> gradients;  // the tensor that the exchange reads, and to which it writes the result
  std::vector<char> unused;           // whether this worker has no gradient; it then sends zeros and keeps its residual
  at::Tensor used_parameters;         // 1 if this worker has a gradient; after the exchange, 1 if any worker has one

  bool has_encoded = false;  // the reducer has encoded a bucket, and so has changed its residuals
  bool is_restored = false;  // the results were loaded from a checkpoint, and are in the flat buffers

  // The last bucket has no parameters. Its piece exchanges `used_parameters`, and has a buffer for each rank.
  int usage_bucket() const { return static_cast<int>(schedule->buckets) - 1; }

  uint64_t round(int bucket) const override { return rounds_[bucket]; }
  char* value_address(const Segment& segment) const override {
    return address_of(gradients[segment.parameter], segment.first);
  }
  bool is_unused(int parameter) const override { return unused[parameter] != 0; }
  void on_start(const Piece& piece) override;
  void on_complete() override;
  bool completes_early(int bucket) const override { return bucket != usage_bucket(); }
  Targets decode(const EncodedBucket& bucket) const;  // returns the means in new, flat tensors

 private:
  void restore_owner_residual(int parameter, Targets& decoded);

  const std::vector<uint64_t> rounds_;
  const std::shared_ptr<const std::vector<Residual>> residuals_;
  const int rank_;
};

}  // namespace relaxc
