// NVIDIA's own libnccl, as real_nccl.py has prepared it in the folder MOCK_GPU_NCCL_FOLDER.
#pragma once
#include "ptx/kernel.h"

namespace mock_gpu {

// Returns the address of a function of libnccl, even if the mock GPU has a function with the same name.
void* function_of_nccl(const char* name);

// Returns the kernel that a stub in the host code of libnccl stands for, or null if the PTX lacks this kernel.
ptx::Kernel* kernel_of_nccl(const void* stub);

}  // namespace mock_gpu
