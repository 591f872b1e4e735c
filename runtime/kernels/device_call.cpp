#include "kernels/device_call.h"

#include <ATen/ATen.h>
#include <c10/core/InferenceMode.h>

#include <algorithm>
#include <cstring>
#include <type_traits>

#include "kernels/streams.h"
#include "relaxrt/cuda/abi.h"
#include "relaxrt/fitted_bytes.h"
#include "relaxrt/top_k_bytes.h"

namespace relaxc {
namespace {

constexpr int64_t blocks_per_multiprocessor = 16;  // thread blocks; any number gives the same result
constexpr int64_t scratch_limit = 64 << 20;        // bytes for all thread blocks: SCRATCH_LIMIT of relaxc/plan/manifest.py
constexpr int64_t scratch_rounding = 16;           // elements: SCRATCH_ROUNDED of relaxc/plan/manifest.py

// Collects the arrays that a launch needs, and copies them to the device in one piece. All arrays are reserved before
// any is written, so that one array can hold device addresses within another array.
class ArgumentBuffer {
 public:
  explicit ArgumentBuffer(LastArguments& last) : last_(last) {}

  template <typename Item>
  size_t reserve(size_t items) {
    static_assert(std::is_trivially_copyable_v<Item>);
    const size_t offset = bytes_;
    bytes_ += (items * sizeof(Item) + 15) / 16 * 16;
    return offset;
  }

  void allocate(c10::Device device, void* stream) {
    host_.resize(std::max<size_t>(bytes_, 1));
    if (last_.bytes.size() == host_.size() && last_.stream == stream) return;
    c10::InferenceMode outside(false);  // the first launch may be in inference mode, but training reuses the tensor
    last_ = {{}, at::empty({static_cast<int64_t>(host_.size())}, at::TensorOptions().dtype(at::kByte).device(device)),
             stream};
  }

  template <typename Item>
  Item* on_host(size_t offset) {
    return reinterpret_cast<Item*>(host_.data() + offset);
  }

  template <typename Item>
  Item* on_device(size_t offset) const {
    return reinterpret_cast<Item*>(static_cast<char*>(last_.on_device.mutable_data_ptr()) + offset);
  }

  // Writes an array, and returns the address that it will have on the device. Returns null if `items` is null.
  template <typename Item>
  const Item* put(size_t offset, const Item* items, size_t count) {
    if (items == nullptr) return nullptr;
    std::memcpy(on_host<Item>(offset), items, count * sizeof(Item));
    return on_device<Item>(offset);
  }

  // torch's allocator does not reuse the pinned memory before the copy has finished.
  void copy_to_device() {
    if (host_ == last_.bytes) return;
    const auto options = at::TensorOptions().dtype(at::kByte).pinned_memory(true);
    const at::Tensor pinned = at::empty(last_.on_device.sizes(), options);
    std::memcpy(pinned.mutable_data_ptr(), host_.data(), host_.size());
    last_.on_device.copy_(pinned, /*non_blocking=*/true);
    last_.bytes = std::move(host_);
  }

 private:
  LastArguments& last_;
  size_t bytes_ = 0;
  std::vector<char> host_;
};

struct Totals {
  int64_t blocks = 0, bytes = 0, elements = 0, largest_block = 0;
};

// Fills in the segments of the CUDA ABI. `host_operands` and `device_operands` are the addresses of the same array of
// operands on the host and on the device.
Totals convert_segments(const LaunchPlan& plan, const std::vector<relaxrt_segment>& segments,
                        relaxrt_cuda_segment* converted, void* const* host_operands, void* const* device_operands) {
  Totals totals;
  for (const relaxrt_segment& segment : segments) {
    relaxrt_cuda_segment& to = *converted++;  // field by field, so that its padding stays zero
    to.operands = device_operands + (segment.operands - host_operands);
    to.elements = segment.elements;
    to.first = segment.first;
    to.parameter = segment.parameter;
    to.first_block = totals.blocks;
    to.message_offset = totals.bytes;
    to.element_offset = totals.elements;
    totals.blocks += plan.blocks(segment.elements);
    totals.bytes += plan.message(segment.elements);
    totals.elements += segment.elements;
    const int64_t block = plan.per_block ? std::min(plan.per_block, segment.elements) : segment.elements;
    totals.largest_block = std::max(totals.largest_block, block);
  }
  return totals;
}

// Returns the bytes of the message for `elements` elements. If `per_block` is 0, all elements form one block.
int64_t message_bytes(const std::vector<FieldBytes>& fields, int64_t per_block, int64_t elements) {
  auto block_bytes = [&](int64_t items) {
    int64_t bytes = 0;
    for (const FieldBytes& field : fields) bytes += field.of(field.per_element ? items : 1);
    return bytes;
  };
  if (elements == 0) return 0;
  const int64_t block = per_block ? per_block : elements;
  return elements / block * block_bytes(block) + (elements % block ? block_bytes(elements % block) : 0);
}

const LaunchPlan& launch_plan_of(const std::map<std::string, LaunchPlan>& launches, const std::string& symbol) {
  auto launch = launches.find(symbol);
  if (launch == launches.end()) throw DriverError("the plan has no kernel " + symbol + " for this device");
  return launch->second;
}

}  // namespace

int64_t FieldBytes::of(int64_t items) const {
  if (rate > 0) return relaxrt::fitted_bytes(rate, items);
  if (part > 0) {
    const int64_t kept = relaxrt::top_k_count(part, items);
    return relaxrt::position_bytes(kept, items) +
           (values.empty() ? kept * bytes : message_bytes(values, values_block, kept));
  }
  if (bits == 0) return items * bytes;
  int64_t packed = 0;
  for (int plane = 1; plane <= 8; plane *= 2)
    if (bits & plane) packed += (items * plane + 7) / 8;
  return packed;
}

int64_t LaunchPlan::blocks(int64_t elements) const {
  if (per_block == 0) return elements > 0 || empty ? 1 : 0;
  return (elements + per_block - 1) / per_block;
}

int64_t LaunchPlan::message(int64_t elements) const {
  return message_bytes(fields, per_block, elements);
}

DeviceLibrary::DeviceLibrary(std::shared_ptr<const Driver> driver, c10::Device device, const std::string& image,
                             std::vector<LaunchPlan> launches)
    : device_(device),
      module_(image.empty() ? nullptr : std::make_shared<DeviceModule>(std::move(driver), device.index(), image)) {
  for (LaunchPlan& launch : launches) {
    std::string symbol = launch.symbol;
    launches_.emplace(std::move(symbol), std::move(launch));
  }
}

DeviceKernel::DeviceKernel(std::shared_ptr<const DeviceLibrary> library, const std::string& symbol)
    : library_(std::move(library)),
      plan_(launch_plan_of(library_->launches_, symbol)),
      function_(library_->module_->function(symbol)) {}

void DeviceKernel::run(const std::vector<relaxrt_segment>& segments, const std::vector<void*>& operands,
                       const relaxrt_call& call, size_t scalars) const {
  if (segments.empty()) return;
  const c10::Device device = library_->device_;
  const auto inputs = static_cast<size_t>(call.number_of_inputs);
  void* const stream = current_stream(device).native_handle();
  ArgumentBuffer buffer(last_);
  const size_t segments_offset = buffer.reserve<relaxrt_cuda_segment>(segments.size());
  const size_t operands_offset = buffer.reserve<void*>(operands.size());
  const size_t inputs_offset = buffer.reserve<const uint8_t*>(inputs);
  const size_t references_offset = buffer.reserve<const void*>(call.references ? inputs : 0);
  const size_t weights_offset = buffer.reserve<double>(call.weights ? inputs : 0);
  const size_t scalars_offset = buffer.reserve<double>(scalars);
  buffer.allocate(device, stream);
  buffer.put<void*>(operands_offset, operands.data(), operands.size());
  const Totals totals = convert_segments(plan_, segments, buffer.on_host<relaxrt_cuda_segment>(segments_offset),
                                         operands.data(), buffer.on_device<void*>(operands_offset));
  if (totals.blocks == 0) return;
  relaxrt_cuda_call device_call{};
  device_call.segments = buffer.on_device<relaxrt_cuda_segment>(segments_offset);
  device_call.number_of_segments = static_cast<int64_t>(segments.size());
  device_call.blocks = totals.blocks;
  device_call.inputs = buffer.put(inputs_offset, call.inputs, inputs);
  device_call.references = buffer.put(references_offset, call.references, inputs);
  device_call.weights = buffer.put(weights_offset, call.weights, inputs);
  device_call.scalars = buffer.put(scalars_offset, call.scalars, scalars);
  device_call.number_of_inputs = call.number_of_inputs;
  device_call.output = call.output;
  device_call.workers = call.workers;
  device_call.message_key = call.message_key;
  device_call.shared_key = call.shared_key;
  device_call.self_input = call.self_input;
  buffer.copy_to_device();

  const int64_t turns = (totals.blocks + plan_.groups - 1) / plan_.groups;
  int64_t grid = std::min(turns, library_->module_->multiprocessors() * blocks_per_multiprocessor);
  at::Tensor scratch;
  if (plan_.scratch_per_element > 0) {
    const int64_t elements = (totals.largest_block + scratch_rounding - 1) / scratch_rounding * scratch_rounding;
    device_call.scratch_bytes = elements * plan_.scratch_per_element;
    grid = std::clamp<int64_t>(scratch_limit / std::max<int64_t>(device_call.scratch_bytes, 1), 1, grid);
    scratch = at::empty({grid * device_call.scratch_bytes}, at::TensorOptions().dtype(at::kByte).device(device));
    device_call.scratch = scratch.mutable_data_ptr<uint8_t>();
  }
  // The scratch is freed when this function returns. Its memory is reused only by later work of the same stream.
  library_->module_->launch(function_, plan_.symbol, static_cast<unsigned>(grid), plan_.threads, stream, &device_call);
}

}  // namespace relaxc
