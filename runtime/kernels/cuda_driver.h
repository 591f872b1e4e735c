// The CUDA driver. It is loaded with dlopen, so that the runtime builds and runs on machines without CUDA.
#pragma once
#include <memory>
#include <stdexcept>
#include <string>

namespace relaxc {

// The driver could not be loaded, or one of its functions has failed.
struct DriverError : std::runtime_error {
  using std::runtime_error::runtime_error;
};

struct DriverCalls;

class Driver {
 public:
  // Loads libcuda.so.1. Throws DriverError.
  Driver();
  ~Driver();
  Driver(const Driver&) = delete;
  Driver& operator=(const Driver&) = delete;

  int version() const;  // for example 12040 for CUDA 12.4
  struct Capability {
    int major, minor, multiprocessors;
  };
  Capability capability(int device) const;  // throws DriverError

  const DriverCalls& calls() const { return *calls_; }
  void check(int result, const std::string& action) const;  // throws DriverError unless `result` is CUDA_SUCCESS

 private:
  void* handle_;
  std::unique_ptr<DriverCalls> calls_;
};

// The code of a plan, loaded into the primary context of a device, which torch uses as well.
class DeviceModule {
 public:
  // `image` is a cubin. Throws DriverError.
  DeviceModule(std::shared_ptr<const Driver> driver, int device, const std::string& image);
  ~DeviceModule();
  DeviceModule(const DeviceModule&) = delete;
  DeviceModule& operator=(const DeviceModule&) = delete;

  void* function(const std::string& symbol) const;  // throws DriverError
  // `stream` is a CUstream. The kernel gets a copy of `parameter`. Does not wait for the kernel.
  void launch(void* function, const std::string& symbol, unsigned blocks, unsigned threads, void* stream,
              void* parameter) const;
  int multiprocessors() const { return multiprocessors_; }

 private:
  class CurrentContext;  // makes the context current in this thread while it lives

  const std::shared_ptr<const Driver> driver_;
  const int device_;
  int multiprocessors_ = 1;
  void* context_ = nullptr;
  void* module_ = nullptr;
};

}  // namespace relaxc
