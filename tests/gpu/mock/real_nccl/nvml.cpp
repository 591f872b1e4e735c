// The functions of NVML that NCCL calls. They describe GPUs on PCIe without a direct link. A handle is the GPU's number plus one.
#include <cstdint>
#include <cstdlib>
#include <cstring>

#include "control.h"
#include "pci.h"

using namespace mock_gpu;

namespace {

enum Result { success = 0, not_supported = 3, not_found = 6 };
constexpr int p2p_not_supported = 5;

}  // namespace

extern "C" {

Result nvmlInit() { return success; }
Result nvmlInit_v2() { return success; }
const char* nvmlErrorString(Result) { return "an error of the mock GPU"; }
Result nvmlDeviceGetCount_v2(int* devices) { return *devices = setting("devices"), success; }
Result nvmlDeviceGetHandleByIndex(unsigned index, intptr_t* handle) { return *handle = index + 1, success; }
Result nvmlDeviceGetIndex(intptr_t handle, unsigned* index) { return *index = handle - 1, success; }
Result nvmlDeviceGetPciInfo_v3(intptr_t, void*) { return not_supported; }
Result nvmlDeviceGetCurrPcieLinkGeneration(intptr_t, unsigned* generation) { return *generation = 3, success; }
Result nvmlDeviceGetCurrPcieLinkWidth(intptr_t, unsigned* width) { return *width = 16, success; }
Result nvmlDeviceGetP2PStatus(intptr_t, intptr_t, int, int* status) { return *status = p2p_not_supported, success; }

// An id has the form domain:bus:device.function.
Result nvmlDeviceGetHandleByPciBusId(const char* id, intptr_t* handle) {
  *handle = std::strtol(std::strchr(id, ':') + 1, nullptr, 16) - first_pci_bus + 1;
  return *handle > 0 ? success : not_found;
}

Result nvmlDeviceGetCudaComputeCapability(intptr_t, int* major, int* minor) {
  *major = setting("capability") / 10;
  *minor = setting("capability") % 10;
  return success;
}

}  // extern "C"
