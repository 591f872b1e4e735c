#include "wait_sites.h"

#include <dlfcn.h>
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

struct Sites {
  std::mutex mutex;
  std::string library;               // empty if no test watches
  std::set<uint64_t> seen, ignored;  // return addresses, relative to the library
};

}  // namespace

bool is_ignored_wait() {
  Sites& sites = immortal<Sites>();
  std::lock_guard lock(sites.mutex);
  if (sites.library.empty()) return false;
  void* stack[32];
  bool is_ignored = false;
  for (void* address : std::span(stack, backtrace(stack, std::size(stack)))) {
    dl_find_object found;
    if (_dl_find_object(address, &found) != 0 || sites.library != found.dlfo_link_map->l_name) continue;
    const uint64_t offset = reinterpret_cast<uint64_t>(address) - found.dlfo_link_map->l_addr;
    sites.seen.insert(offset);
    is_ignored |= sites.ignored.contains(offset);
  }
  return is_ignored;
}

// Watches the waits that come from the library at this path, and ignores each wait with one of `ignored` on its stack.
extern "C" void mock_gpu_watch_waits(const char* library, const uint64_t* ignored, size_t count) {
  Sites& sites = immortal<Sites>();
  std::lock_guard lock(sites.mutex);
  sites.library = library;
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
