// Finds races between streams: two operations access a byte, one of them writes, and the clocks don't order them.
// The result does not depend on which of the two happened to run first.
#pragma once
#include <cstddef>
#include <memory>
#include <vector>

#include "clock.h"

namespace mock_gpu {

struct Access {
  const void* address;
  size_t bytes;
  bool writes;
};

// Reports the first race of the operation, if it has one, and remembers its accesses.
void check_accesses(const std::shared_ptr<const Operation>& operation, const std::vector<Access>& accesses);

void forget_accesses(const void* address, size_t bytes);

}  // namespace mock_gpu
