#include "binding/sharded_source.h"

#include <optional>
#include <utility>

#include "binding/python.h"

namespace py = pybind11;

namespace relaxc {

ShardedSource::ShardedSource(py::object part)
    : part_(std::move(part)),
      parameter_(part_.attr("parameter").cast<at::Tensor>()),
      local_(part_.attr("local").cast<at::Tensor>()),
      offset_(part_.attr("offset").cast<int64_t>()) {}

ShardedSource::~ShardedSource() { drop_reference(part_); }

at::Tensor ShardedSource::grad() const {
  at::Tensor grad;
  if (parameter_.grad().defined())
    with_gil([&] { grad = part_.attr("grad").cast<std::optional<at::Tensor>>().value_or(at::Tensor()); });
  return grad;
}

void ShardedSource::set_grad(at::Tensor grad) {
  with_gil([&] { part_.attr("grad") = grad.defined() ? std::optional(std::move(grad)) : std::nullopt; });
}

void ShardedSource::connect(Hooks hooks) {
  const py::call_guard<py::gil_scoped_release> no_gil{};
  with_gil([&] {
    part_.attr("connect")(py::cpp_function(hooks.before, no_gil), py::cpp_function(hooks.on_ready, no_gil));
  });
}

void ShardedSource::disconnect() {
  with_gil([&] { part_.attr("disconnect")(); });
}

bool ShardedSource::connected() const {
  bool result = false;
  with_gil([&] { result = part_.attr("connected")().cast<bool>(); });
  return result;
}

}  // namespace relaxc
