// Synchronizes the training loop's stream with the exchange thread's stream on a GPU. On the CPU a function has
// finished its work when it returns, so events are null, and waiting for them does nothing.
#pragma once
#include <c10/core/Device.h>
#include <c10/core/Event.h>
#include <c10/core/Stream.h>
#include <c10/core/StreamGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>

#include <memory>
#include <optional>

namespace relaxc {

inline bool is_asynchronous(c10::Device device) { return device.type() != c10::DeviceType::CPU; }

inline c10::Stream current_stream(c10::Device device) {
  return c10::impl::VirtualGuardImpl(device.type()).getStream(device);
}

// Null on the CPU.
using StreamEvent = std::shared_ptr<c10::Event>;

// Records an event that completes after all work that is queued on the current stream.
inline StreamEvent record_event(c10::Device device) {
  if (!is_asynchronous(device)) return nullptr;
  auto event = std::make_shared<c10::Event>(device.type());
  event->record(current_stream(device));
  return event;
}

// Makes later work of the current stream wait for `event`. The host does not wait.
inline void stream_wait(c10::Device device, const StreamEvent& event) {
  if (event) event->block(current_stream(device));
}

inline void host_wait(const StreamEvent& event) {
  if (event) event->synchronize();
}

// Returns a stream for exchanges, or none on the CPU. It has a high priority, since its work is short, and the training
// loop waits for it.
inline std::optional<c10::Stream> high_priority_stream(c10::Device device) {
  if (!is_asynchronous(device)) return std::nullopt;
  return c10::impl::VirtualGuardImpl(device.type()).getStreamFromGlobalPool(device, true);
}

}  // namespace relaxc
