// The reducer's part in the exchange of buckets that stay encoded (encoded_bucket.h).
#include <ATen/ATen.h>

#include "engine/gradient_reducer.h"
#include "kernels/on_demand.h"

namespace relaxc {

// All gradients of the bucket have been collected.
void GradientReducer::send_bucket(int bucket) {
  GradientWork& work = *current_;
  if (const auto& kernels = buckets_[bucket].kernels) {
    work.has_encoded = true;
    queue_->run_timed([&] { kernels->encode(work.iteration, work); });
    for (int p : buckets_[bucket].parameters) work.gradients[p].reset();  // zero_grad() may free them
  }
  queue_->mark_ready(work, bucket);
}

// Waits until the whole exchange has finished, since the next backward pass writes its messages again.
void GradientReducer::finalize_encoded(int number, const ScaledWork& due) {
  const Bucket& bucket = buckets_[number];
  const GradientWork& work = *due.work;
  const double seconds = callbacks.wait(*queue_, [&](int ms) { return queue_->wait_finished(work, ms); });
  queue_->counters.exposed_ns += static_cast<uint64_t>(1e9 * seconds);
  queue_->stream_wait_finished(work);
  if (work.is_restored)
    for (const auto& [p, result] : views_of(bucket, work.iteration)) finalize_delayed(p, due, result);
  release_memory(bucket.flat[work.iteration % bucket.flat.size()]);
  if (work.is_restored) return;
  Targets results;
  for (int p : bucket.parameters) {
    const GradientSource& source = *parameters_[p].source;
    const at::Tensor grad = source.grad();
    results[p] = grad.defined() && same_layout(grad, source.local()) ? grad : at::empty_like(source.local()).detach();
  }
  queue_->run_timed([&] { bucket.kernels->decode(work.iteration, results); });
  for (const auto& [p, result] : results) finalize_delayed(p, due, result);
}

Targets GradientReducer::views_of(const Bucket& bucket, uint64_t iteration) const {
  const at::Tensor& flat = bucket.flat[iteration % bucket.flat.size()];
  Targets views;
  for (int p : bucket.parameters) {
    const at::Tensor& weight = parameters_[p].source->local();
    views[p] = flat.as_strided(weight.sizes(), weight.strides(), parameters_[p].offset);
  }
  return views;
}

void GradientReducer::decode_to_buffer(int number, size_t version) {
  drain();
  const Bucket& bucket = buckets_.at(number);
  for (const ScaledWork& entry : in_flight_) {
    const uint64_t iteration = entry.work->iteration;
    const bool waits = iteration + bucket.delay >= iterations_ && iteration % bucket.flat.size() == version;
    if (waits && bucket.kernels && !entry.work->is_restored) bucket.kernels->decode(iteration, views_of(bucket, iteration));
  }
}

}  // namespace relaxc
