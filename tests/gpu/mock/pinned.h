// Pinned memory of the host. The mock GPU can't see the host's accesses, so it makes copies as late as CUDA allows. A copy to the
// host arrives only when the host has observed its end, and the source of a copy to the device must stay unchanged until then.
#pragma once
#include <cstddef>
#include <memory>

#include "clock.h"

namespace mock_gpu {

void pin(const void* address, size_t bytes);
void unpin(const void* address);
bool is_pinned(const void* address);

// These two are called when the stream runs the copy.
void copy_to_pinned(const std::shared_ptr<const Operation>& copy, char* pinned, const char* source, size_t bytes);
void copy_from_pinned(const std::shared_ptr<const Operation>& copy, char* target, const char* pinned, size_t bytes);

// Completes the copies that the host now knows to have ended.
void complete_copies(const Clock& known);

}  // namespace mock_gpu
