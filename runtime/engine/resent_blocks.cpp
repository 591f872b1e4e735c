#include "engine/resent_blocks.h"

#include <ATen/ATen.h>

#include <algorithm>
#include <cstring>

namespace relaxc {
namespace {

const at::Tensor& operand_of(const Call& call) { return call.segments.at(0).operands.at(0).tensor; }

// Few blocks fail, so they are gathered and merged on the host, without a kernel.
at::Tensor host_buffer(const Call& call, int64_t elements) {
  return at::empty({elements}, operand_of(call).options().device(c10::DeviceType::CPU));
}

at::Tensor copy_to_host(const Operand& operand, int64_t elements) {
  return operand.tensor.as_strided({elements}, {1}, operand.tensor.storage_offset() + operand.first).cpu();
}

// Calls visit(data, bytes, failed) for each block in order.
template <typename Visit>
void for_each_block(const Call& call, const at::Tensor& failed, int64_t block, Visit visit) {
  const uint8_t* block_failed = failed.const_data_ptr<uint8_t>();
  const auto element_bytes = static_cast<int64_t>(operand_of(call).element_size());
  for (const Segment& segment : call.segments) {
    const at::Tensor values = copy_to_host(segment.operands.at(0), segment.elements);
    const char* data = static_cast<const char*>(values.const_data_ptr());
    for (int64_t start = 0; start < segment.elements;) {
      const int64_t elements = block == 0 ? segment.elements : std::min(block, segment.elements - start);
      visit(data + start * element_bytes, elements * element_bytes, *block_failed++ != 0);
      start += elements;
    }
  }
}

int64_t failed_elements(const Call& call, const at::Tensor& failed, int64_t block) {
  int64_t bytes = 0;
  for_each_block(call, failed, block,
                 [&](const char*, int64_t size, bool is_failed) { bytes += is_failed ? size : 0; });
  return bytes / static_cast<int64_t>(operand_of(call).element_size());
}

}  // namespace

int64_t count_failed(const at::Tensor& failed) {
  const uint8_t* blocks = failed.const_data_ptr<uint8_t>();
  return failed.numel() - std::count(blocks, blocks + failed.numel(), uint8_t(0));
}

at::Tensor allocate_failed(const Call& call, const at::Tensor& failed, int64_t block) {
  return host_buffer(call, failed_elements(call, failed, block));
}

at::Tensor gather_failed(const Call& call, const at::Tensor& failed, int64_t block) {
  at::Tensor values = allocate_failed(call, failed, block);
  char* to = static_cast<char*>(values.mutable_data_ptr());
  for_each_block(call, failed, block, [&](const char* data, int64_t bytes, bool is_failed) {
    if (!is_failed) return;
    std::memcpy(to, data, bytes);
    to += bytes;
  });
  return values;
}

at::Tensor merge_failed(const Call& call, const at::Tensor& failed, int64_t block, const at::Tensor& values) {
  int64_t elements = 0;
  for (const Segment& segment : call.segments) elements += segment.elements;
  at::Tensor merged = host_buffer(call, elements);
  char* to = static_cast<char*>(merged.mutable_data_ptr());
  const char* from = static_cast<const char*>(values.const_data_ptr());
  for_each_block(call, failed, block, [&](const char* data, int64_t bytes, bool is_failed) {
    std::memcpy(to, is_failed ? from : data, bytes);
    if (is_failed) from += bytes;
    to += bytes;
  });
  return merged.to(operand_of(call).device());
}

}  // namespace relaxc
