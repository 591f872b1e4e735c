#include "engine/reducer/host_mean.h"

#include <ATen/ATen.h>

#include <utility>

namespace relaxc {

HostMean::HostMean(Engine& engine, c10::Device device, std::vector<std::shared_ptr<GradientSource>> sources,
                   std::vector<Bucket> buckets)
    : engine_(engine), device_(device), sources_(std::move(sources)), buckets_(std::move(buckets)),
      bucket_of_(sources_.size()) {
  for (size_t b = 0; b < buckets_.size(); ++b)
    for (int p : buckets_[b].parameters) bucket_of_.at(p) = b;
}

void HostMean::begin(uint64_t iteration) {
  iteration_ = iteration;
  is_ready_.assign(sources_.size(), 0);
  pending_.clear();
  for (const Bucket& bucket : buckets_) pending_.push_back(bucket.parameters.size());
  sent_ = 0;
  in_flight_.reset();
  overlaps_ = may_overlap();
}

bool HostMean::add(int parameter, const OnMean& on_mean) {
  if (bucket_of_[parameter] < sent_) return false;
  if (!std::exchange(is_ready_[parameter], 1)) --pending_[bucket_of_[parameter]];
  while (overlaps_ && sent_ < buckets_.size() && pending_[sent_] == 0) send_next(on_mean);
  return true;
}

void HostMean::finish(const OnMean& on_mean) {
  while (sent_ < buckets_.size()) send_next(on_mean);
  if (const auto last = std::exchange(in_flight_, std::nullopt)) complete(*last, on_mean);
}

void HostMean::send_next(const OnMean& on_mean) {
  if (sent_ == 0) before_sending();
  if (const auto previous = std::exchange(in_flight_, start(sent_++))) complete(*previous, on_mean);
}

bool HostMean::has_gradient(int parameter) const {
  const GradientSource& source = *sources_[parameter];
  return source.grad().defined() && (is_ready_[parameter] || source.parameter().requires_grad());
}

HostMean::Sum HostMean::start(size_t number) {
  at::NoGradGuard no_grad;
  const std::vector<int>& members = buckets_[number].parameters;
  const auto count = static_cast<int64_t>(members.size());
  int64_t elements = 0, offset = 0;
  for (int p : members) elements += sources_[p]->local().numel();
  const at::Tensor flat = at::empty({elements + count}, sources_[members.front()]->local().options().device(device_));
  Sum sum{number, engine_.make_exchange({Piece{0, {}, {}, {flat}}}), {}, flat.slice(0, elements).fill_(1)};
  std::vector<at::Tensor> targets, gradients;
  for (int64_t i = 0; i < count; ++i) {
    const GradientSource& source = *sources_[members[i]];
    const at::Tensor& view =
        sum.views.emplace_back(flat.as_strided(source.local().sizes(), source.local().strides(), offset));
    offset += view.numel();
    if (has_gradient(members[i])) {
      targets.push_back(view);
      gradients.push_back(source.grad());
    } else {
      view.zero_();
      sum.counts[i].zero_();
    }
  }
  if (!targets.empty()) at::_foreach_copy_(targets, gradients);
  flat.mul_(buckets_[number].factor);  // scale first, since the unscaled sum could overflow in 16 bits
  engine_.start(*sum.exchange, iteration_, {}, /*deferred=*/false);
  return sum;
}

void HostMean::complete(const Sum& sum, const OnMean& on_mean) {
  engine_.wait(*sum.exchange, 0);
  at::NoGradGuard no_grad;
  const std::vector<int>& members = buckets_[sum.bucket].parameters;
  std::vector<int> used;
  std::vector<at::Tensor> gradients, means;
  at::Tensor counts;  // read only if needed, since the host then waits for the device
  for (size_t i = 0; i < members.size(); ++i) {
    GradientSource& source = *sources_[members[i]];
    if (!has_gradient(members[i])) {
      if (!counts.defined()) counts = sum.counts.cpu();
      if (!counts[static_cast<int64_t>(i)].is_nonzero()) continue;
    }
    // After backward(create_graph=True) the gradient belongs to the user's graph, so the mean must not overwrite it.
    if (!source.grad().defined() || source.grad().requires_grad())
      source.set_grad(at::empty_like(source.local()).detach());
    used.push_back(members[i]);
    gradients.push_back(source.grad());
    means.push_back(sum.views[i]);
  }
  if (!used.empty()) at::_foreach_copy_(gradients, means);
  for (int p : used) on_mean(p);
}

}  // namespace relaxc
