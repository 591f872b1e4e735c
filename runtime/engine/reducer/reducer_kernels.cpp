// The functions of the reducer that deal with buckets that stay encoded (encoded_bucket.h).
#include <ATen/ATen.h>

#include "engine/reducer/gradient_reducer.h"

namespace relaxc {

// Hands a bucket to the exchange thread. Encodes it first if the reducer runs its kernels.
void GradientReducer::send_bucket(int bucket) {
  GradientWork& work = *current_;
  if (const auto& kernels = buckets_[bucket].kernels) {
    work.has_encoded = true;
    queue_->run_timed([&] { kernels->encode(work); });
    for (int p : buckets_[bucket].parameters) work.gradients[p].reset();  // so that zero_grad() frees the tensors
  }
  queue_->mark_ready(work, bucket);
}

// Decodes the due result into .grad. Also waits for the sends, since the next backward pass reuses their buffers.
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
