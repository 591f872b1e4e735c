#include "wait_sites.h"

#include <execinfo.h>
#include <link.h>

#include <algorithm>
#include <cstdint>
#include <mutex>
#include <set>
#include <span>
#include <string>

#include "control.h"

namespace mock_gpu {
namespace {

struct Library {
  std::string path;
  uint64_t base = 0, size = 0;  // in memory
};

struct Sites {
  std::mutex mutex;
  Library library;                   // its size is 0 if no test watches
  std::set<uint64_t> seen, ignored;  // return addresses, relative to the library
};

// _dl_find_object would be simpler, but the C library that comes with conda's g++ lacks it.
Library find_library(const char* path) {
  Library found{path};
  dl_iterate_phdr(
      [](dl_phdr_info* loaded, size_t, void* data) {
        Library& library = *static_cast<Library*>(data);
        if (library.path.empty() || library.path != loaded->dlpi_name) return 0;
        library.base = loaded->dlpi_addr;
        for (const auto& segment : std::span(loaded->dlpi_phdr, loaded->dlpi_phnum))
          library.size = std::max<uint64_t>(library.size, segment.p_vaddr + segment.p_memsz);
        return 1;
      },
      &found);
  return found;
}

}  // namespace

bool is_ignored_wait() {
  Sites& sites = immortal<Sites>();
  std::lock_guard lock(sites.mutex);
  if (sites.library.size == 0) return false;
  void* stack[32];
  bool is_ignored = false;
  for (void* address : std::span(stack, backtrace(stack, std::size(stack)))) {
    const uint64_t offset = reinterpret_cast<uint64_t>(address) - sites.library.base;
    if (offset >= sites.library.size) continue;
    sites.seen.insert(offset);
    is_ignored |= sites.ignored.contains(offset);
  }
  return is_ignored;
}

// Watches the waits that come from the library at this path, and ignores each wait with one of `ignored` on its stack.
extern "C" void mock_gpu_watch_waits(const char* library, const uint64_t* ignored, size_t count) {
  Sites& sites = immortal<Sites>();
  std::lock_guard lock(sites.mutex);
  sites.library = find_library(library);
  sites.seen.clear();
  sites.ignored = {ignored, ignored + count};
}

// Writes up to `room` of the return addresses that were seen, and returns their number.
extern "C" size_t mock_gpu_seen_waits(uint64_t* addresses, size_t room) {
  Sites& sites = immortal<Sites>();
  std::lock_guard lock(sites.mutex);
  return std::copy_n(sites.seen.begin(), std::min(room, sites.seen.size()), addresses) - addresses;
}

}  // namespace mock_gpu
