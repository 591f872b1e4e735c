// Tells from which places of a library the program makes streams wait, and ignores the waits of some places.
// A test shows with this that each wait of the runtime is needed, without compiling the runtime again.
#pragma once

namespace stand_in {

// Called for each cudaStreamWaitEvent. Notes the return addresses on the stack.
bool is_ignored_wait();

}  // namespace stand_in
