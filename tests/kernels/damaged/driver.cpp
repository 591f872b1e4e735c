// Calls each kernel of `kernels` with damaged messages. test_damaged_messages.py puts the kernels and KERNELS before this file.
// Each array has its exact size, so that ASan sees an overflow.
#include <cstdio>
#include <cstdlib>
#include <random>
#include <vector>

#ifdef ON_GPU
using Function = void (*)(relaxrt_cuda_call);
extern "C" void __asan_handle_no_return() {}  // It would make a system call whenever the emulation switches threads.
#else
using Function = relaxrt_kernel;
#endif

// The sizes of a call. All but the first two are bytes.
struct Sizes {
  int64_t elements, blocks, message, output, scratch;
  std::vector<int64_t> operands;
};

struct Kernel {
  Function function;
  int inputs, threads;
  std::vector<Sizes> sizes;
};

static const std::vector<Kernel> kernels = {KERNELS};
static std::mt19937_64 draw;

// Each run of bytes has its own density of ones, so that the headers and the bit strings of a message contradict each other.
static std::vector<uint8_t> damaged_bytes() {
  std::vector<uint8_t> bytes;
  for (int runs = 1 + draw() % 4; runs > 0; --runs)
    for (int left = 1 + draw() % (draw() % 2 ? 12 : 2000), kind = draw() % 6; left > 0; --left) {
      const uint64_t bits = draw(), rare = bits & bits >> 8 & bits >> 16 & bits >> 24;
      const uint64_t kinds[] = {0, 255, bits, bits, rare, ~rare};
      bytes.push_back(uint8_t(kinds[kind]));
    }
  return bytes;
}

static void call_with_damaged_messages(const Kernel& kernel, const Sizes& sizes) {
  std::vector<std::vector<uint8_t>> arrays;
  const auto zeros = [&](int64_t bytes) { return arrays.emplace_back(bytes).data(); };
  std::vector<void*> operands;
  for (int64_t bytes : sizes.operands) operands.push_back(zeros(bytes));
  std::vector<const uint8_t*> inputs;
  for (int input = 0; input < kernel.inputs; ++input) {
    const std::vector<uint8_t> pattern = damaged_bytes();
    uint8_t* const message = zeros(sizes.message);
    for (int64_t at = 0; at < sizes.message; ++at) message[at] = pattern[at % pattern.size()];
    inputs.push_back(message);
  }
  const std::vector<double> numbers(64, 0.5);
#ifdef ON_GPU
  const relaxrt_cuda_segment segment = {operands.data(), sizes.elements};
  const relaxrt_cuda_call call = {&segment, 1, sizes.blocks, inputs.data(), numbers.data(), kernel.inputs, zeros(sizes.output),
                                  numbers.data(), 2, 1, nullptr, 2, 0, zeros(sizes.scratch), sizes.scratch};
  char error[512];
  if (relaxrt_emulate(kernel.function, 1, kernel.threads, &call, 0, 0, error, sizeof error)) {
    fputs(error, stderr);
    abort();
  }
#else
  const relaxrt_segment segment = {operands.data(), sizes.elements};
  const relaxrt_call call = {inputs.data(), numbers.data(), kernel.inputs, zeros(sizes.output), numbers.data(), 2, 1, nullptr, 2, 0};
  kernel.function(&segment, 1, &call, 0, sizes.elements);
#endif
  free_scratch_arrays();
}

int main(int, char** arguments) {
  for (const Kernel& kernel : kernels)
    for (int call = 0; call < atoi(arguments[1]); ++call)
      call_with_damaged_messages(kernel, kernel.sizes[draw() % kernel.sizes.size()]);
}
