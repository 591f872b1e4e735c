// Calls one kernel with the inputs on standard input, and writes its message and its operands to standard output.
// check_kernels.py appends this file to the generated kernels, after an array `kernels` of them, and describes the input.
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <deque>
#include <vector>

namespace driver {

std::deque<std::vector<uint8_t>> buffers;  // a deque keeps the addresses of its items

int64_t read_number() {
  int64_t number;
  if (fread(&number, sizeof number, 1, stdin) != 1) abort();
  return number;
}

// Null for a negative size.
std::vector<uint8_t>* read_buffer() {
  const int64_t size = read_number();
  if (size < 0) return nullptr;
  auto& buffer = buffers.emplace_back(size);
  if (size > 0 && fread(buffer.data(), size, 1, stdin) != 1) abort();
  return &buffer;
}

uint8_t* data_of(std::vector<uint8_t>* buffer) { return buffer ? buffer->data() : nullptr; }

template <typename Pointer>
std::vector<Pointer> read_list() {
  std::vector<Pointer> list(read_number());
  for (auto& item : list) item = data_of(read_buffer());
  return list;
}

}  // namespace driver

int main() {
  using namespace driver;
  const relaxrt_kernel kernel = kernels[read_number()];
  relaxrt_call call{};
  call.output = data_of(read_buffer());
  std::vector<relaxrt_segment> segments(read_number());
  std::deque<std::vector<void*>> operands;
  for (auto& segment : segments) {
    segment.elements = read_number();
    segment.first = read_number();
    segment.parameter = static_cast<uint32_t>(read_number());
    segment.operands = operands.emplace_back(read_list<void*>()).data();
  }
  const size_t results = buffers.size();
  const auto inputs = read_list<const uint8_t*>();
  const auto references = read_list<const void*>();
  call.inputs = inputs.data();
  call.number_of_inputs = static_cast<int64_t>(inputs.size());
  call.references = references.empty() ? nullptr : references.data();
  call.weights = reinterpret_cast<const double*>(data_of(read_buffer()));
  call.scalars = reinterpret_cast<const double*>(data_of(read_buffer()));
  call.workers = read_number();
  call.message_key = read_number();
  call.shared_key = read_number();
  call.self_input = read_number();
  kernel(segments.data(), static_cast<int64_t>(segments.size()), &call, 0, INT64_MAX);
  for (size_t i = 0; i < results; ++i) fwrite(buffers[i].data(), 1, buffers[i].size(), stdout);
}
