#pragma once
#include <c10/util/intrusive_ptr.h>

#include <atomic>

#include "transport/transport.h"

namespace c10d {
class ProcessGroup;
class Work;
}  // namespace c10d

namespace relaxc {

std::unique_ptr<Transport> c10d_transport(c10::intrusive_ptr<c10d::ProcessGroup> group);

// Lets another thread interrupt a wait for a Gloo operation. Closing the connections is not enough: if a send is partly
// written, Gloo waits until the timeout.
class AbortableWaiter {
 public:
  // Throws if `work` fails, or is still pending at the first poll after abort().
  void wait(c10::intrusive_ptr<c10d::Work> work, c10::intrusive_ptr<c10d::ProcessGroup> group) const;
  void abort() { aborted_ = true; }  // any thread may call it

 private:
  std::atomic<bool> aborted_ = false;
};

}  // namespace relaxc
