// The instructions that only compute. NaN, shifts and conversions follow NVIDIA's "Parallel Thread Execution ISA".
#pragma once
#include <bit>

#include "ptx/kernel.h"

namespace ptx {

// The registers of a warp.
struct Registers {
  Lanes* variables;
  const Lanes* constants;

  const Lanes& read(Operand operand) const { return (operand.is_constant ? constants : variables)[operand.index]; }
  Lanes& write(Operand operand) const { return variables[operand.index]; }
};

template <typename Function>
void for_each_lane(Mask mask, Function function) {
  for (; mask != 0; mask &= mask - 1) function(std::countr_zero(mask));
}

// Runs the instruction for the threads in `mask`.
void compute(const Instruction& instruction, Registers registers, Mask mask);

}  // namespace ptx
