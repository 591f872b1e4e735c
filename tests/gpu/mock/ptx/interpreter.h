// Runs a kernel: block after block, and in a block warp after warp up to each barrier. The threads of a warp run together.
#pragma once
#include "kernel_memory.h"
#include "ptx/kernel.h"

namespace ptx {

struct Launch {
  unsigned blocks, threads;
  std::vector<std::string> arguments;  // the bytes of each parameter
  bool finds_global_races = false;
};

// Returns the largest number of instructions that one warp of one block ran. Throws Error for an illegal or misaligned address,
// a race between threads, and a barrier or a shuffle that not all threads reach.
uint64_t run(const Kernel& kernel, const Launch& launch, mock_gpu::KernelMemory& memory);

// Runs a kernel that polls the memory of the host, as NCCL's kernels do. All its blocks are resident, and their warps take turns.
// While all warps wait, other kernels may run.
void run_resident(const Kernel& kernel, const Launch& launch, const std::shared_ptr<const mock_gpu::Operation>& operation);

}  // namespace ptx
