// Streams and events. An idle stream runs an operation without a duration at once, on the calling thread. All other operations
// run on the stream's own thread. An operation is ordered after the earlier operations of its stream, after the events that the
// stream has waited for, and after all operations whose end any thread of the host has observed.
//
// Each stream keeps a time, which its events report. An operation begins when it has been submitted and the stream is free. It ends
// after its duration, and the thread sleeps until then. So neither a late wake-up nor the work on the CPU adds to the stream's time.
#pragma once
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "durations.h"
#include "races.h"

namespace mock_gpu {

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
// The time at which the running operation begins. Only its work may use this time, and may postpone it.
Time& time_of(Stream& stream);

// Adds an operation. `accesses` are checked before `work` runs. If `may_block` is set, the work never runs on the calling thread.
void submit(Stream& stream, const std::string& name, std::vector<Access> accesses, Work work, Duration duration, bool may_block = false);

std::shared_ptr<Marker> record(Stream& stream);
// With `orders` false the stream still waits, but the race detector does not know of the wait.
void stream_wait(Stream& stream, const std::shared_ptr<Marker>& marker, bool orders = true);
void host_wait(Marker& marker);
void host_wait_for_device();
// Whether the stream has passed the marker. The first queries return false, since an early true would hide a missing wait.
bool poll(Marker& marker);
// The time at which the stream has passed the marker, or nothing if it hasn't yet.
std::optional<Time> time_of(const Marker& marker);
// Waits for the stream for the mock GPU's own purposes. The race detector does not count this wait.
void drain(Stream& stream);

}  // namespace mock_gpu
