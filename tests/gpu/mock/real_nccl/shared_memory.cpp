// Lets NCCL run in a container whose /dev/shm has the default of 64 MB. A single communicator needs more.
//
// NCCL creates each segment with mkstemp, and the other ranks open it by its name. If /dev/shm is small, this name becomes
// a link to an anonymous file of the creating process.
#include <sys/mman.h>
#include <sys/statvfs.h>
#include <unistd.h>

#include <cstdint>
#include <cstdlib>
#include <string>
#include <string_view>

namespace {

bool is_shared_memory_small() {
  struct statvfs shared;
  return statvfs("/dev/shm", &shared) == 0 && uint64_t{shared.f_blocks} * shared.f_frsize < uint64_t{1} << 30;
}

}  // namespace

extern "C" int mkstemp(char* name) {
  const int file = mkostemp(name, 0);
  if (file < 0 || !std::string_view(name).starts_with("/dev/shm/nccl-") || !is_shared_memory_small()) return file;
  close(file);
  unlink(name);
  const int anonymous = memfd_create("nccl", 0);
  const std::string path = "/proc/" + std::to_string(getpid()) + "/fd/" + std::to_string(anonymous);
  return anonymous >= 0 && symlink(path.c_str(), name) == 0 ? anonymous : -1;
}
