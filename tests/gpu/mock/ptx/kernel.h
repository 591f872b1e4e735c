// A decoded kernel: its instructions, followed by the instructions of all functions that it calls.
// No function calls itself, so each register and each local variable has one fixed place.
#pragma once
#include <array>
#include <cstdint>
#include <functional>
#include <memory>
#include <stdexcept>
#include <string>
#include <vector>

namespace ptx {

// An instruction that the interpreter does not know, or a mistake of the kernel.
struct Error : std::runtime_error {
  using std::runtime_error::runtime_error;
};

// The lists are macros, so that the enums and the decoder's names can't differ. The underscore avoids the keywords of C++.
#define PTX_OPCODES(X)                                                                                                        \
  X(add) X(sub) X(mul) X(mad) X(fma) X(div) X(rem) X(abs) X(neg) X(min) X(max) X(and) X(or) X(xor) X(not) X(shl) X(shr) X(shf) \
  X(popc) X(clz) X(brev) X(bfe) X(bfi) X(prmt) X(copysign) X(rcp) X(sqrt) X(rsqrt) X(selp) X(setp) X(mov) X(cvt) X(cvta) X(ld) \
  X(st) X(atom) X(red) X(membar) X(fence) X(bar) X(shfl) X(vote) X(bra) X(call) X(ret) X(barrier) X(trap) X(bfind)
#define PTX_MODIFIERS(X)                                                                                                      \
  X(eq) X(ne) X(lt) X(le) X(gt) X(ge) X(equ) X(neu) X(ltu) X(leu) X(gtu) X(geu) X(num) X(nan) X(lo) X(hi) X(wide) X(rni) X(rzi) \
  X(rmi) X(rpi) X(global) X(shared) X(local) X(param) X(to) X(up) X(down) X(bfly) X(idx) X(any) X(all) X(ballot) X(approx)     \
  X(add) X(min) X(max) X(and) X(or) X(exch) X(l) X(r) X(NaN) X(warp) X(red) X(relu) X(f4e) X(volatile) X(relaxed) X(acquire) X(shiftamt)
#define PTX_ENUMERATOR(name) name##_,
enum class Opcode { PTX_OPCODES(PTX_ENUMERATOR) };
enum class Modifier { PTX_MODIFIERS(PTX_ENUMERATOR) };
#undef PTX_ENUMERATOR

constexpr int warp_size = 32;
// A register of all threads of a warp. The bits above the width of a value are arbitrary.
using Lanes = std::array<uint64_t, warp_size>;
// One bit for each thread of a warp.
using Mask = uint32_t;

struct Type {
  char kind = 0;  // b, u, s, f, p for a predicate, h for one or two f16, or g for one or two bf16
  int bits = 0;

  uint64_t cut(uint64_t value) const { return value << (64 - bits) >> (64 - bits); }
  // The value in 64 bits, with its sign if the type has one.
  uint64_t extend(uint64_t value) const { return kind == 's' ? int64_t(value << (64 - bits)) >> (64 - bits) : cut(value); }
};

struct Operand {
  bool is_constant = true;
  uint32_t index = 0;  // of a register or a constant; constant 0 is zero
};

// A place in the local memory of a thread, or in the shared memory of a block.
struct Variable {
  uint64_t offset, bytes;
};

struct Move {
  uint64_t from, to, bytes;
};

struct Instruction {
  Opcode opcode;
  uint64_t modifiers = 0;
  Type type, source_type;
  bool is_guarded = false, is_guard_negated = false;
  Operand guard;
  std::vector<Operand> operands;
  int64_t address_offset = 0;
  int vector_size = 1;  // operands in braces
  bool starts_with_vector = false, has_second_result = false;
  uint32_t target = 0;                   // of a branch or a call
  Operand return_address;                // of a call or a return; a constant in a kernel
  std::vector<Move> arguments, results;  // of a call
  bool is_indirect = false;              // a call whose first operand is the address of a function
  std::string text;

  bool has(Modifier modifier) const { return modifiers >> int(modifier) & 1; }
};

// The first registers of a kernel.
enum SpecialRegister { thread_index, block_index, thread_count, block_count, lane_index, special_registers };

// Generic addresses of shared and local memory.
constexpr uint64_t shared_window = uint64_t{1} << 60, local_window = uint64_t{2} << 60;

struct Kernel : std::enable_shared_from_this<Kernel> {
  std::string name;
  std::vector<Instruction> code;
  std::vector<Lanes> constants{Lanes{}};
  std::vector<Variable> parameters;
  uint32_t registers = special_registers;
  uint64_t local_bytes = 0, shared_bytes = 0;
  unsigned max_threads = 1024;
  // Returns a call of the function at an address. The first time, this adds the function to `code`.
  std::function<Instruction(uint64_t address)> resolve;
};

}  // namespace ptx
