// The reducer's part in the exchange of buckets that stay encoded (encoded_bucket.h).
#include <ATen/ATen.h>

#include "engine/reducer/gradient_reducer.h"

namespace relaxc {

// All gradients of the bucket have been collected.
void GradientReducer::send_bucket(int bucket) {
  GradientWork& work = *current_;
  if (const auto& kernels = buckets_[bucket].kernels) {
    work.has_encoded = true;
    queue_->run_timed([&] { kernels->encode(work); });
    for (int p : buckets_[bucket].parameters) work.gradients[p].reset();  // zero_grad() may free them
  }
  queue_->mark_ready(work, bucket);
}

// Waits until the whole exchange has finished, since the next backward pass writes its messages again.
void GradientReducer::finalize_encoded(int number, const ScaledWork& due) {
  const Bucket& bucket = buckets_[number];
  const GradientWork& work = *due.work;
  wait_finished(work);
  if (work.is_restored) {
    for (const auto& [p, result] : views_of(number, work)) finalize_delayed(p, due, result);
    return;
  }
  Targets results;
  for (int p : bucket.parameters) {
    const GradientSource& source = *parameters_[p].source;
    const at::Tensor grad = source.grad();
    results[p] = grad.defined() && same_layout(grad, source.local()) ? grad : at::empty_like(source.local()).detach();
  }
  queue_->run_timed([&] { bucket.kernels->decode(work, results); });
  for (const auto& [p, result] : results) finalize_delayed(p, due, result);
}

Targets GradientReducer::views_of(int number, const Work& work) const {
  const Bucket& bucket = buckets_[number];
  const at::Tensor& flat = bucket.flat[work.round(number) % bucket.flat.size()];
  Targets views;
  for (int p : bucket.parameters) {
    const at::Tensor& weight = parameters_[p].source->local();
    views[p] = flat.as_strided(weight.sizes(), weight.strides(), parameters_[p].offset);
  }
  return views;
}

}  // namespace relaxc
