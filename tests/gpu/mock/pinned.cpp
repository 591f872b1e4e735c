#include "pinned.h"

#include <cstring>
#include <list>
#include <map>
#include <mutex>

#include "control.h"

namespace mock_gpu {
namespace {

struct OpenCopy {
  std::shared_ptr<const Operation> operation;
  char* pinned;
  std::string bytes;
  bool is_to_host;
};

struct Pinned {
  std::mutex mutex;
  std::map<const char*, size_t> sizes;
  std::list<OpenCopy> open;  // in the order in which they ran
};

Pinned& state() { return immortal<Pinned>(); }

}  // namespace

void pin(const void* address, size_t bytes) {
  std::lock_guard lock(state().mutex);
  state().sizes[static_cast<const char*>(address)] = bytes;
}

void unpin(const void* address) {
  std::lock_guard lock(state().mutex);
  state().sizes.erase(static_cast<const char*>(address));
}

bool is_pinned(const void* address) {
  const char* byte = static_cast<const char*>(address);
  std::lock_guard lock(state().mutex);
  const auto next = state().sizes.upper_bound(byte);
  return next != state().sizes.begin() && byte < std::prev(next)->first + std::prev(next)->second;
}

void copy_to_pinned(const std::shared_ptr<const Operation>& copy, char* pinned, const char* source, size_t bytes) {
  std::lock_guard lock(state().mutex);
  state().open.push_back({copy, pinned, std::string(source, bytes), true});
}

void copy_from_pinned(const std::shared_ptr<const Operation>& copy, char* target, const char* pinned, size_t bytes) {
  std::lock_guard lock(state().mutex);
  std::memcpy(target, pinned, bytes);
  for (const OpenCopy& earlier : state().open) {  // the device sees its own copies before the host does
    const char* first = std::max<const char*>(pinned, earlier.pinned);
    const char* end = std::min<const char*>(pinned + bytes, earlier.pinned + earlier.bytes.size());
    if (earlier.is_to_host && first < end) std::memcpy(target + (first - pinned), &earlier.bytes[first - earlier.pinned], end - first);
  }
  state().open.push_back({copy, const_cast<char*>(pinned), std::string(target, bytes), false});
}

void complete_copies(const Clock& known) {
  std::lock_guard lock(state().mutex);
  state().open.remove_if([&](const OpenCopy& copy) {
    if (!copy.operation->is_included_in(known)) return false;
    if (copy.is_to_host)
      std::memcpy(copy.pinned, copy.bytes.data(), copy.bytes.size());
    else if (std::memcmp(copy.pinned, copy.bytes.data(), copy.bytes.size()) != 0)
      report("race: the host writes pinned memory that a copy on stream " + std::to_string(copy.operation->stream) + " reads");
    return true;
  });
}

}  // namespace mock_gpu
