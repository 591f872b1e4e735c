// The parts of the Python module that have a file of their own.
#pragma once
#include <pybind11/pybind11.h>

namespace relaxc {

void define_devices(pybind11::module_& module);
void define_liveness_server(pybind11::module_& module);

}  // namespace relaxc
