#include "engine/reducer/gradient_work.h"

#include <ATen/ATen.h>

namespace relaxc {

GradientWork::GradientWork(std::shared_ptr<const ExchangeSchedule> schedule, uint64_t iteration,
                           std::vector<uint64_t> rounds, std::shared_ptr<const std::vector<Residual>> residuals,
                           int rank)
    : Work(std::move(schedule), iteration),
      pending(this->schedule->buckets),
      gradient_ready(residuals->size()),
      gradients(residuals->size()),
      unused(residuals->size()),
      rounds_(std::move(rounds)),
      residuals_(std::move(residuals)),
      rank_(rank) {
  // No worker can skip a gradient exchange, so the tag needs no iteration. With the iteration in the tag, a sum of 16
  // MB at 100 Mbit/s was 3 % slower.
  tag = 0;
  used_parameters = at::zeros({static_cast<int64_t>(gradient_ready.size())}, at::kByte);
}

void GradientWork::on_start(const Piece& piece) {
  if (piece.bucket == usage_bucket()) piece.buffers[rank_].copy_(used_parameters);
}

void GradientWork::on_complete() {
  for (const at::Tensor& used_by_worker : schedule->pieces.back().buffers) used_parameters.bitwise_or_(used_by_worker);
  const auto* used = used_parameters.const_data_ptr<uint8_t>();
  Targets decoded;
  for (size_t p = 0; p < gradient_ready.size(); ++p)
    if (!used[p]) restore_owner_residual(static_cast<int>(p), decoded);
}

// If no worker has used a parameter, its mean is discarded. But the owner has added its residual to that mean, so the
// mean is added back to the residual. `decoded` caches the means of one encoded bucket, which is then decoded once.
void GradientWork::restore_owner_residual(int parameter, Targets& decoded) {
  const Residual& residual = (*residuals_)[parameter];
  if (!residual.owner.defined() || residual.owner.numel() == 0) return;
  if (residual.encoded && decoded.count(parameter) == 0) decoded = decode(*residual.encoded);
  const at::Tensor& mean = residual.encoded ? decoded.at(parameter) : gradients[parameter];
  residual.owner.add_(mean.as_strided({residual.owner.numel()}, {1}, mean.storage_offset() + residual.owner_first));
}

Targets GradientWork::decode(const EncodedBucket& bucket) const {
  Targets means;
  for (const auto& [parameter, elements] : bucket.elements)
    means[parameter] = at::empty({elements}, (*residuals_)[parameter].options);
  bucket.decode(*this, means);
  return means;
}

}  // namespace relaxc
