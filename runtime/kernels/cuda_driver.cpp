#include "kernels/cuda_driver.h"

#include <dlfcn.h>

namespace relaxc {
namespace {

constexpr const char* library = "libcuda.so.1";
constexpr int major_attribute = 75, minor_attribute = 76, multiprocessors_attribute = 16;

template <typename Function>
void load_symbol(void* handle, const char* name, Function& function) {
  function = reinterpret_cast<Function>(dlsym(handle, name));
  if (function == nullptr) throw DriverError(std::string("the driver has no ") + name);
}

}  // namespace

// The types come from cuda.h: CUresult and CUdevice are int, all other handles are pointers.
struct DriverCalls {
  int (*init)(unsigned);
  int (*version)(int*);
  int (*device)(int*, int);
  int (*attribute)(int*, int, int);
  int (*retain)(void**, int);
  int (*release)(int);
  int (*push)(void*);
  int (*pop)(void**);
  int (*load)(void**, const void*);
  int (*unload)(void*);
  int (*function)(void**, void*, const char*);
  int (*launch)(void*, unsigned, unsigned, unsigned, unsigned, unsigned, unsigned, unsigned, void*, void**, void**);
  int (*name)(int, const char**);
  int (*text)(int, const char**);
};

Driver::Driver() : handle_(dlopen(library, RTLD_NOW | RTLD_LOCAL)), calls_(std::make_unique<DriverCalls>()) {
  if (handle_ == nullptr) throw DriverError(std::string("CUDA's driver can't be loaded: ") + dlerror());
  load_symbol(handle_, "cuInit", calls_->init);
  load_symbol(handle_, "cuDriverGetVersion", calls_->version);
  load_symbol(handle_, "cuDeviceGet", calls_->device);
  load_symbol(handle_, "cuDeviceGetAttribute", calls_->attribute);
  load_symbol(handle_, "cuDevicePrimaryCtxRetain", calls_->retain);
  load_symbol(handle_, "cuDevicePrimaryCtxRelease_v2", calls_->release);
  load_symbol(handle_, "cuCtxPushCurrent_v2", calls_->push);
  load_symbol(handle_, "cuCtxPopCurrent_v2", calls_->pop);
  load_symbol(handle_, "cuModuleLoadData", calls_->load);
  load_symbol(handle_, "cuModuleUnload", calls_->unload);
  load_symbol(handle_, "cuModuleGetFunction", calls_->function);
  load_symbol(handle_, "cuLaunchKernel", calls_->launch);
  load_symbol(handle_, "cuGetErrorName", calls_->name);
  load_symbol(handle_, "cuGetErrorString", calls_->text);
  check(calls_->init(0), "CUDA's driver does not start");
}

// The library is not unloaded, because a process can't initialize CUDA twice.
Driver::~Driver() = default;

void Driver::check(int result, const std::string& action) const {
  if (result == 0) return;
  const char *name = nullptr, *text = nullptr;
  calls_->name(result, &name);
  calls_->text(result, &text);
  const std::string code = name == nullptr ? "error " + std::to_string(result) : name;
  throw DriverError(action + ": " + (text == nullptr ? code : std::string(text) + " (" + code + ")"));
}

int Driver::version() const {
  int version = 0;
  check(calls_->version(&version), "the driver does not tell its version");
  return version;
}

Driver::Capability Driver::capability(int device) const {
  int handle = 0;
  Capability capability{};
  check(calls_->device(&handle, device), "the driver has no device " + std::to_string(device));
  for (auto [attribute, value] : {std::pair{major_attribute, &capability.major},
                                  std::pair{minor_attribute, &capability.minor},
                                  std::pair{multiprocessors_attribute, &capability.multiprocessors}})
    check(calls_->attribute(value, attribute, handle),
          "an attribute of device " + std::to_string(device) + " is not known");
  return capability;
}

class DeviceModule::CurrentContext {
 public:
  explicit CurrentContext(const DeviceModule& module) : calls_(module.driver_->calls()) {
    module.driver_->check(calls_.push(module.context_), "the device's context can't be used");
  }
  ~CurrentContext() {
    void* previous = nullptr;
    calls_.pop(&previous);
  }

 private:
  const DriverCalls& calls_;
};

DeviceModule::DeviceModule(std::shared_ptr<const Driver> driver, int device, const std::string& image)
    : driver_(std::move(driver)), device_(device), multiprocessors_(driver_->capability(device).multiprocessors) {
  const DriverCalls& calls = driver_->calls();
  driver_->check(calls.retain(&context_, device_), "the context of device " + std::to_string(device));
  try {
    CurrentContext context(*this);
    driver_->check(calls.load(&module_, image.data()), "the plan's kernels can't be loaded");
  } catch (...) {
    calls.release(device_);
    throw;
  }
}

DeviceModule::~DeviceModule() {
  const DriverCalls& calls = driver_->calls();
  // When the process ends, CUDA may be shut down already. Then push() fails, and there is nothing to unload.
  if (calls.push(context_) == 0) {
    calls.unload(module_);
    void* previous = nullptr;
    calls.pop(&previous);
  }
  calls.release(device_);
}

void* DeviceModule::function(const std::string& symbol) const {
  void* function = nullptr;
  CurrentContext context(*this);
  driver_->check(driver_->calls().function(&function, module_, symbol.c_str()),
                 "the plan has no kernel " + symbol + " for this device");
  return function;
}

void DeviceModule::launch(void* function, const std::string& symbol, unsigned blocks, unsigned threads, void* stream,
                          void* parameter) const {
  CurrentContext context(*this);
  void* parameters[] = {parameter};
  driver_->check(driver_->calls().launch(function, blocks, 1, 1, threads, 1, 1, 0, stream, parameters, nullptr),
                 "kernel " + symbol + " was not launched");
}

}  // namespace relaxc
