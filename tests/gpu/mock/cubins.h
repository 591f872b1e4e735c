// The mock GPU can't run a cubin's machine code. It runs the PTX that relaxc's build cache keeps beside each cubin.
#pragma once
#include <string>

namespace mock_gpu {

// Returns the PTX of a cubin from the cache in RELAXC_CACHE, or an empty text. An image that is PTX is returned as it is.
std::string ptx_of(const char* image);

}  // namespace mock_gpu
