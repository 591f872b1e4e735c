// Counts the communicators that torch creates and ends, and passes each call on to libnccl.
#include <nccl.h>

#include "control.h"
#include "real_nccl/library.h"

using namespace mock_gpu;

#define COUNTED(function, counter) (count(counter), reinterpret_cast<decltype(&function)>(function_of_nccl(#function)))

extern "C" {

ncclResult_t ncclCommInitRankConfig(ncclComm_t* comm, int size, ncclUniqueId id, int rank, ncclConfig_t* config) {
  return COUNTED(ncclCommInitRankConfig, "nccl_created")(comm, size, id, rank, config);
}

ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* comm, ncclConfig_t* config) {
  return COUNTED(ncclCommSplit, "nccl_created")(parent, color, key, comm, config);
}

ncclResult_t ncclCommDestroy(ncclComm_t comm) { return COUNTED(ncclCommDestroy, "nccl_destroyed")(comm); }
ncclResult_t ncclCommAbort(ncclComm_t comm) { return COUNTED(ncclCommAbort, "nccl_aborted")(comm); }

}  // extern "C"
