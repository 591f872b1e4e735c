// The C ABI between the runtime and the generated kernels of a plan. This header must not include torch's.
#pragma once
#include <cstdint>

extern "C" {

// Whole codec blocks of one parameter. The last block may be short.
struct relaxrt_segment {
  // The address of the first element of each operand, in the order of the plan. Elements of weights, gradients and gradients
  // that are exchanged have the type of the tensor, all others the arithmetic type: f32, or f64 for f64 tensors. A parameter
  // scalar has one element.
  void* const* operands;
  int64_t elements;
  uint64_t first;      // position of the first element in its parameter; random numbers depend on it
  uint32_t parameter;  // number of the parameter in the plan; random numbers depend on it
};

struct relaxrt_call {
  const uint8_t* const* inputs;  // messages, with the layout of `output`
  const double* weights;         // the factor of each decoded input; null if they are only summed
  int64_t number_of_inputs;
  uint8_t* output;               // null if the kernel makes no message
  const double* scalars;         // CPU scalars, in the order of the plan; null if the kernel has none
  int64_t workers;
  uint64_t message_key;          // message_key() in plan/random_numbers.py
  // For each input the values that it is decoded with (`receive near`), segment after segment, in the arithmetic type. Null, or
  // null for an input: the values of the kernel's own operand.
  const void* const* references;
  uint64_t shared_key;           // shared_key() in plan/random_numbers.py: random numbers that are equal on all workers
  int64_t self_input;            // the input that is this worker's own message; -1 if there is none
};

// The type of all generated kernels. In a message, segments follow one another without padding.
//
// Several threads share a call. Each runs the kernel for the blocks that start at elements [from, to), counted over all
// segments. A block without elements, which has parameter scalars only, counts as starting at the next element.
typedef void (*relaxrt_kernel)(const relaxrt_segment* segments, int64_t number_of_segments, const relaxrt_call* call,
                               int64_t from, int64_t to);

}
