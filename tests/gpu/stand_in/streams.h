// Streams and events. An idle stream runs an operation at once, on the calling thread. Operations that follow an NCCL call
// run on the stream's own thread. An operation is ordered after the earlier operations of its stream, after the events that the
// stream has waited for, and after all operations whose end any thread of the host has observed.
#pragma once
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "races.h"

namespace stand_in {

struct Stream;
// A point in a stream. An event holds the marker of its last record.
struct Marker;
using Work = std::function<void(const std::shared_ptr<const Operation>&)>;

// The device of the calling thread.
int& current_device();

Stream* create_stream();
// The stream of a cudaStream_t or CUstream. The special handles stand for the default stream of the current device.
Stream& stream_of(void* handle);
int device_of(const Stream& stream);
bool is_idle(Stream& stream);

// Adds an operation. `accesses` are checked before `work` runs. If `may_block` is set, the work never runs on the calling thread.
void submit(Stream& stream, const std::string& name, std::vector<Access> accesses, Work work, bool may_block = false);

std::shared_ptr<Marker> record(Stream& stream);
// With `orders` false the stream still waits, but the race detector does not know of the wait.
void stream_wait(Stream& stream, const std::shared_ptr<Marker>& marker, bool orders = true);
void host_wait(Marker& marker);
void host_wait_for_device();
// Whether the stream has passed the marker. The first queries return false, since an early true would hide a missing wait.
bool poll(Marker& marker);
// Waits for the stream for the stand-in's own purposes. The race detector does not count this wait.
void drain(Stream& stream);

}  // namespace stand_in
