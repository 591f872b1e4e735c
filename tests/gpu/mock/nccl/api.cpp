// The functions of libnccl that torch calls. NVIDIA's header checks their signatures.
#include <sys/mman.h>

#include <nccl.h>
#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <cstring>
#include <map>
#include <random>
#include <utility>

#include "control.h"
#include "memory.h"
#include "nccl/communicator.h"
#include "nccl/reductions.h"

using namespace mock_gpu;

// Never deleted, since a stream may still hold kernels of an aborted communicator.
struct ncclComm : Communicator {
  using Communicator::Communicator;
};

namespace {

constexpr const char* messages_name = "ncclSend/ncclRecv";
constexpr int all_ranks = -1;

thread_local int group_depth = 0;
thread_local std::vector<std::pair<ncclComm_t, std::vector<NcclKernel>>> group;

// Adds a kernel to the group, or launches it if no group is open. The sends and receives of a group become one kernel.
ncclResult_t add(ncclComm_t comm, NcclKernel kernel) {
  ncclGroupStart();
  auto entry = std::ranges::find(group, comm, [](const auto& pair) { return pair.first; });
  std::vector<NcclKernel>& kernels = entry != group.end() ? entry->second : group.emplace_back(comm, 0).second;
  const auto merged = kernel.finish ? kernels.end() : std::ranges::find(kernels, messages_name, &NcclKernel::name);
  if (merged == kernels.end()) {
    kernels.push_back(std::move(kernel));
  } else {
    merged->accesses.push_back(kernel.accesses[0]);
    merged->messages.push_back(kernel.messages[0]);
  }
  return ncclGroupEnd();
}

ncclResult_t add_message(ncclComm_t comm, cudaStream_t stream, const void* data, size_t bytes, int peer, bool is_send) {
  if (peer < 0 || peer >= comm->size) return ncclInvalidArgument;
  if (peer == comm->rank) return report("the mock NCCL has no messages to the own rank"), ncclInvalidArgument;
  return add(comm, {messages_name, &stream_of(stream), {{data, bytes, !is_send}}, {{peer, is_send, storage_of(data), {bytes}}}, nullptr});
}

// In a collective each rank gets one part from each rank, and computes its result from these parts.
struct Collective {
  const char* name;
  const void* input;
  size_t part_bytes;
  bool scatters;  // the input has a part for each rank, instead of one part for all ranks
  void* output;
  size_t output_bytes;
  std::function<void(char* output, const char* parts)> finish;
  int source = all_ranks;  // the only rank whose part has bytes
};

ncclResult_t add_collective(ncclComm_t comm, cudaStream_t stream, const Collective& collective) {
  const auto bytes_of = [&](int rank) { return collective.source == all_ranks || collective.source == rank ? collective.part_bytes : 0; };
  const auto input_for = [&](int rank) { return storage_of(collective.input) + (collective.scatters ? rank * collective.part_bytes : 0); };
  // The pages aren't reserved, since the parts of a dry run may exceed the machine's memory. mmap refuses a size of 0.
  const size_t mapped = comm->size * collective.part_bytes + 1;
  void* pages = mmap(nullptr, mapped, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (pages == MAP_FAILED) return ncclSystemError;
  const std::shared_ptr<char[]> parts(static_cast<char*>(pages), [mapped](char* first) { munmap(first, mapped); });
  const size_t own_bytes = bytes_of(comm->rank);
  NcclKernel kernel{collective.name, &stream_of(stream)};
  kernel.accesses = {{collective.input, own_bytes * (collective.scatters ? comm->size : 1), false}, {collective.output, collective.output_bytes, true}};
  for (int peer = 0; peer < comm->size; ++peer) {
    if (peer == comm->rank) continue;
    kernel.messages.push_back({peer, true, input_for(peer), {own_bytes}});
    kernel.messages.push_back({peer, false, parts.get() + peer * collective.part_bytes, {bytes_of(peer)}});
  }
  kernel.finish = [=, own_part = input_for(comm->rank)] {
    std::memcpy(parts.get() + comm->rank * collective.part_bytes, own_part, own_bytes);
    if (collective.output_bytes > 0) collective.finish(storage_of(collective.output), parts.get());
  };
  return add(comm, std::move(kernel));
}

ncclResult_t add_reduction(const char* name, const void* input, bool scatters, void* output, bool has_output, size_t count,
                           ncclDataType_t type, ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  const size_t bytes = count * size_of(type);
  const auto finish = [=](char* result, const char* parts) { reduce(result, parts, count, comm->size, type, op); };
  return add_collective(comm, stream, {name, input, bytes, scatters, output, has_output ? bytes : 0, finish});
}

ncclResult_t add_gather(const char* name, const void* input, bool scatters, void* output, bool has_output, size_t bytes, ncclComm_t comm,
                        cudaStream_t stream) {
  const auto finish = [=](char* result, const char* parts) { std::memcpy(result, parts, comm->size * bytes); };
  return add_collective(comm, stream, {name, input, bytes, scatters, output, has_output ? comm->size * bytes : 0, finish});
}

bool is_blocking(const ncclConfig_t* config, bool otherwise) {
  if (const char* variable = std::getenv("NCCL_COMM_BLOCKING")) return std::atoi(variable) != 0;
  return config == nullptr || config->blocking == NCCL_CONFIG_UNDEF_INT ? otherwise : config->blocking != 0;
}

}  // namespace

extern "C" {

ncclResult_t ncclGetVersion(int* version) { return *version = NCCL_VERSION_CODE, ncclSuccess; }
const char* ncclGetLastError(ncclComm_t) { return ""; }

const char* ncclGetErrorString(ncclResult_t result) {
  switch (result) {
    case ncclSuccess: return "no error";
    case ncclInvalidArgument: return "invalid argument";
    case ncclInvalidUsage: return "invalid usage";
    case ncclRemoteError: return "remote process exited or there was a network error";
    case ncclInProgress: return "NCCL operation in progress";
    default: return "internal error";
  }
}

// --- communicators

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  *id = {};
  std::snprintf(id->internal, sizeof id->internal, "%d-%u", getpid(), std::random_device()());
  return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* comm, int size, ncclUniqueId id, int rank, ncclConfig_t* config) {
  *comm = new ncclComm(rank, size, is_blocking(config, true));
  return (*comm)->connect(id.internal);
}

ncclResult_t ncclCommInitRank(ncclComm_t* comm, int size, ncclUniqueId id, int rank) { return ncclCommInitRankConfig(comm, size, id, rank, nullptr); }

ncclResult_t ncclCommInitRankScalable(ncclComm_t* comm, int size, int rank, int, ncclUniqueId* ids, ncclConfig_t* config) {
  return ncclCommInitRankConfig(comm, size, ids[0], rank, config);
}

ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* comm, ncclConfig_t* config) {
  const std::string name = parent->next_split_name() + "/" + std::to_string(color);
  const std::vector<int64_t> colors = parent->gather_on_host(color), keys = parent->gather_on_host(key);
  *comm = nullptr;
  if (colors.empty() || keys.empty()) return ncclRemoteError;
  if (color == NCCL_SPLIT_NOCOLOR) return ncclSuccess;
  int rank = 0;
  for (int other = 0; other < parent->size; ++other) rank += colors[other] == color && std::pair(int(keys[other]), other) < std::pair(key, parent->rank);
  const int device = std::exchange(current_device(), parent->device);
  ncclComm_t child = *comm = new ncclComm(rank, std::ranges::count(colors, color), is_blocking(config, parent->is_blocking));
  current_device() = device;
  child->connect(name);
  while (child->state() == ncclInProgress) usleep(1000);  // the caller polls only the parent
  return child->state();
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* state) { return *state = comm->state(), ncclSuccess; }
ncclResult_t ncclCommCount(const ncclComm_t comm, int* size) { return *size = comm->size, ncclSuccess; }
ncclResult_t ncclCommUserRank(const ncclComm_t comm, int* rank) { return *rank = comm->rank, ncclSuccess; }
ncclResult_t ncclCommCuDevice(const ncclComm_t comm, int* device) { return *device = comm->device, ncclSuccess; }
ncclResult_t ncclCommRegister(const ncclComm_t, void* address, size_t, void** handle) { return *handle = address, ncclSuccess; }
ncclResult_t ncclCommDeregister(const ncclComm_t, void*) { return ncclSuccess; }
ncclResult_t ncclCommFinalize(ncclComm_t comm) { return comm->finalize(), ncclSuccess; }
ncclResult_t ncclCommRevoke(ncclComm_t comm, int) { return comm->abort(), ncclSuccess; }

ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (comm == nullptr) return ncclSuccess;
  count("nccl_aborted");
  comm->abort();
  return ncclSuccess;
}

ncclResult_t ncclCommDestroy(ncclComm_t comm) {
  if (comm == nullptr) return ncclSuccess;
  count("nccl_destroyed");
  comm->finalize();
  comm->abort();
  return ncclSuccess;
}

// --- operations

ncclResult_t ncclGroupStart() { return ++group_depth, ncclSuccess; }

ncclResult_t ncclGroupEnd() {
  if (group_depth == 0) return ncclInvalidUsage;
  if (--group_depth > 0) return ncclSuccess;
  ncclResult_t result = ncclSuccess;
  for (auto& [comm, kernels] : std::exchange(group, {}))
    if (const ncclResult_t own = comm->launch(std::move(kernels)); own != ncclSuccess) result = own;
  return result;
}

ncclResult_t ncclSend(const void* data, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t stream) {
  return add_message(comm, stream, data, count * size_of(type), peer, true);
}

ncclResult_t ncclRecv(void* data, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t stream) {
  return add_message(comm, stream, data, count * size_of(type), peer, false);
}

ncclResult_t ncclAllReduce(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  return add_reduction(__func__, input, false, output, true, count, type, op, comm, stream);
}

ncclResult_t ncclReduce(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op, int root, ncclComm_t comm, cudaStream_t stream) {
  return add_reduction(__func__, input, false, output, comm->rank == root, count, type, op, comm, stream);
}

ncclResult_t ncclReduceScatter(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  return add_reduction(__func__, input, true, output, true, count, type, op, comm, stream);
}

ncclResult_t ncclAllGather(const void* input, void* output, size_t count, ncclDataType_t type, ncclComm_t comm, cudaStream_t stream) {
  return add_gather(__func__, input, false, output, true, count * size_of(type), comm, stream);
}

ncclResult_t ncclGather(const void* input, void* output, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream) {
  return add_gather(__func__, input, false, output, comm->rank == root, count * size_of(type), comm, stream);
}

ncclResult_t ncclAlltoAll(const void* input, void* output, size_t count, ncclDataType_t type, ncclComm_t comm, cudaStream_t stream) {
  return add_gather(__func__, input, true, output, true, count * size_of(type), comm, stream);
}

ncclResult_t ncclBroadcast(const void* input, void* output, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream) {
  const size_t bytes = count * size_of(type);
  const auto finish = [=](char* result, const char* parts) { std::memcpy(result, parts + root * bytes, bytes); };
  return add_collective(comm, stream, {__func__, input, bytes, false, output, bytes, finish, root});
}

ncclResult_t ncclBcast(void* data, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream) {
  return ncclBroadcast(data, data, count, type, root, comm, stream);
}

}  // extern "C"
