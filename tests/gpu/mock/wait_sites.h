// Records the call sites from which a library makes streams wait, and hides the waits of chosen sites from the race detector.
// A test shows with this that each wait of the runtime is needed, without compiling the runtime again.
#pragma once

namespace mock_gpu {

// Called for each cudaStreamWaitEvent. Notes the return addresses on the stack.
bool is_ignored_wait();

}  // namespace mock_gpu
