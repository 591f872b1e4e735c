#include "races.h"

#include <map>
#include <mutex>

#include "control.h"

namespace mock_gpu {
namespace {

using Shared = std::shared_ptr<const Operation>;

// The last write to a range of bytes, and the last read of each stream since that write.
struct Uses {
  Shared write;
  std::vector<Shared> reads;
};

struct History {
  std::mutex mutex;
  std::map<uintptr_t, Uses> ranges{{0, {}}};  // by first address; a range ends where the next one begins

  // Makes a range begin at `address`, and returns that range.
  auto split(const void* address, size_t offset = 0) {
    const uintptr_t start = reinterpret_cast<uintptr_t>(address) + offset;
    return ranges.try_emplace(start, std::prev(ranges.upper_bound(start))->second).first;
  }
};

std::string describe(const Operation& operation) { return operation.name + " on stream " + std::to_string(operation.stream); }

// Returns the description of a race, or an empty text.
std::string find_race(const Operation& operation, bool writes, const Uses& uses) {
  const auto race = [&](const Operation& other, const char* verb) {
    return "race: " + describe(operation) + (writes ? " writes" : " reads") + " memory that " + describe(other) + verb;
  };
  if (uses.write && !uses.write->is_included_in(operation.clock)) return race(*uses.write, " writes");
  if (writes)
    for (const Shared& read : uses.reads)
      if (!read->is_included_in(operation.clock)) return race(*read, " reads");
  return "";
}

void add_read(const Shared& operation, Uses& uses) {
  std::erase_if(uses.reads, [&](const Shared& read) { return read->stream == operation->stream; });
  uses.reads.push_back(operation);
}

}  // namespace

void check_accesses(const Shared& operation, const std::vector<Access>& accesses) {
  History& history = immortal<History>();
  std::lock_guard lock(history.mutex);
  std::string race;
  for (const Access& access : accesses) {
    if (access.bytes == 0) continue;
    const auto first = history.split(access.address), end = history.split(access.address, access.bytes);
    for (auto range = first; range != end; ++range) {
      if (race.empty()) race = find_race(*operation, access.writes, range->second);
      if (!access.writes) add_read(operation, range->second);
    }
    if (access.writes) {
      first->second = {operation, {}};
      history.ranges.erase(std::next(first), end);
    }
  }
  if (!race.empty()) report(race);
}

void forget_accesses(const void* address, size_t bytes) {
  History& history = immortal<History>();
  std::lock_guard lock(history.mutex);
  const auto first = history.split(address), end = history.split(address, bytes);
  first->second = {};
  history.ranges.erase(std::next(first), end);
}

}  // namespace mock_gpu
