// The Python module's classes for devices: the CUDA driver, and the kernels of a plan on a device.
#include <torch/csrc/utils/pybind.h>
#include <pybind11/stl.h>

#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "binding/binding.h"
#include "kernels/cuda_driver.h"
#include "kernels/device_call.h"

namespace py = pybind11;

namespace relaxc {
namespace {

FieldBytes make_field(const py::dict& field) {
  FieldBytes made{field["per_element"].cast<bool>(), field["bytes"].cast<int64_t>(), field["bits"].cast<int>(),
                  field["part"].cast<double>(), field["rate"].cast<double>(), {}, field["values_block"].cast<int64_t>()};
  for (py::handle value : field["values"]) made.values.push_back(make_field(value.cast<py::dict>()));
  return made;
}

LaunchPlan make_launch_plan(const std::string& symbol, unsigned threads, int64_t per_block, bool empty,
                            int64_t scratch_per_element, int64_t groups, const std::vector<py::dict>& fields) {
  LaunchPlan plan{symbol, threads, per_block, empty, scratch_per_element, groups, {}};
  for (const py::dict& field : fields) plan.fields.push_back(make_field(field));
  return plan;
}

}  // namespace

void define_devices(py::module_& module) {
  // A static object would drop its reference after Python has shut down. A handle has no destructor.
  static py::handle driver_error = py::exception<DriverError>(module, "DriverError", PyExc_RuntimeError).release();
  py::register_exception_translator([](std::exception_ptr exception) {
    try {
      if (exception) std::rethrow_exception(exception);
    } catch (const DriverError& error) {
      py::set_error(driver_error, error.what());
    }
  });
  py::class_<Driver, std::shared_ptr<Driver>>(module, "Driver")
      .def(py::init<>())
      .def_property_readonly("version", &Driver::version)
      .def("capability", [](const Driver& driver, int device) {
        Driver::Capability capability = driver.capability(device);
        return std::make_pair(capability.major, capability.minor);
      });
  py::class_<LaunchPlan>(module, "LaunchPlan")
      .def(py::init(&make_launch_plan), py::arg("symbol"), py::arg("threads"), py::arg("per_block"), py::arg("empty"),
           py::arg("scratch_per_element"), py::arg("groups"), py::arg("fields"))
      .def("blocks", &LaunchPlan::blocks)
      .def("message", &LaunchPlan::message);
  py::class_<DeviceLibrary, std::shared_ptr<DeviceLibrary>>(module, "DeviceLibrary")
      .def(py::init([](std::shared_ptr<Driver> driver, c10::Device device, const py::bytes& image,
                       std::vector<LaunchPlan> launches) {
             return std::make_shared<DeviceLibrary>(std::move(driver), device, std::string(image), std::move(launches));
           }),
           py::arg("driver").none(true), py::arg("device"), py::arg("image"), py::arg("launches"));
}

}  // namespace relaxc
