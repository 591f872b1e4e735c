// Gives each scratch array its own allocation. In the runtime's one buffer, ASan would miss an overflow into the next array.
#pragma once
#include <cstdint>
#include <cstdlib>
#include <map>
#include <tuple>

// The arrays of the running call, by their buffer, their number and their size.
static std::map<std::tuple<const void*, int32_t, size_t>, void*> scratch_arrays;

template <class Item>
Item* separate_array(const void* buffer, int32_t number, int64_t items) {
  void*& memory = scratch_arrays[{buffer, number, items * sizeof(Item)}];
  if (memory == nullptr && posix_memalign(&memory, 64, items * sizeof(Item)) != 0) abort();
  return static_cast<Item*>(memory);
}

static void free_scratch_arrays() {
  for (const auto& [key, memory] : scratch_arrays) free(memory);
  scratch_arrays.clear();
}
