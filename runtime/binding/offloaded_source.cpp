#include "binding/offloaded_source.h"

#include <optional>

#include "binding/python.h"

namespace relaxc {

OffloadedSource::~OffloadedSource() { drop_reference(gradient_); }

void OffloadedSource::fetch_grad() {
  with_gil([&] { grad_ = gradient_.attr("fetch")().cast<std::optional<at::Tensor>>().value_or(at::Tensor()); });
}

bool OffloadedSource::grad_has_arrived(bool wait) {
  bool result = false;
  with_gil([&] { result = gradient_.attr("has_arrived")(wait).cast<bool>(); });
  return result;
}

void OffloadedSource::store_grad() {
  if (grad_.defined()) with_gil([&] { gradient_.attr("store")(grad_); });
}

}  // namespace relaxc
