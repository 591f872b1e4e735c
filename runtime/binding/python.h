// Calls from C++ threads to Python functions.
#pragma once
#include <torch/csrc/Exceptions.h>
#include <torch/csrc/utils/pybind.h>

#include <utility>

#include "engine/failure_callbacks.h"

namespace relaxc {

// Runs `call` with the GIL. A Python exception becomes torch's python_error, which needs no GIL to propagate.
template <typename Call>
void with_gil(Call call) {
  pybind11::gil_scoped_acquire gil;
  try {
    call();
  } catch (pybind11::error_already_set& error) {
    error.restore();
    python_error persistent;
    persistent.persist();
    throw std::move(persistent);
  }
}

// Returns a function that reads the attribute `name` of `object`. An attribute that is missing is false.
inline std::function<bool()> flag_of(const pybind11::object& object, const char* name) {
  return [object, name] {
    bool value = false;
    with_gil([&] { value = pybind11::getattr(object, name, pybind11::bool_(false)).cast<bool>(); });
    return value;
  };
}

// Drops the reference to `object`. This is safe in a thread without the GIL, and after Python has shut down.
inline void drop_reference(pybind11::object& object) {
  if (!Py_IsInitialized()) {
    object.release();
    return;
  }
  pybind11::gil_scoped_acquire gil;
  object = pybind11::object();
}

// Wraps a Python object with the methods on_wait(seconds, peer) and on_failure(iteration, bucket, peer, what). Its
// attribute has_failed is optional.
inline FailureCallbacks failure_callbacks(const pybind11::object& callbacks) {
  pybind11::function on_wait = callbacks.attr("on_wait"), on_failure = callbacks.attr("on_failure");
  return {[on_wait](double seconds, int peer) {
            with_gil([&] {
              if (PyErr_CheckSignals() != 0) throw pybind11::error_already_set();
              on_wait(seconds, peer);
            });
          },
          [on_failure](const Failure& failure) {
            with_gil([&] { on_failure(failure.iteration, failure.bucket, failure.peer, failure.what); });
          },
          flag_of(callbacks, "has_failed")};
}

}  // namespace relaxc
