#include "ptx/interpreter.h"

#include <algorithm>
#include <cstring>

#include "ptx/arithmetic.h"
#include "ptx/shared_memory.h"

namespace ptx {
namespace {

using enum Opcode;
constexpr uint32_t nowhere = ~uint32_t{0};

// The registers and the local memory of a warp.
struct Storage {
  std::vector<Lanes> registers;
  std::vector<char> local;
};

// The memories that the warps of a block share.
struct Memories {
  stand_in::KernelMemory& global;
  SharedMemory shared;
};

uint64_t load(const char* place, int bytes) {
  uint64_t value = 0;
  bytes == 4 ? std::memcpy(&value, place, 4) : bytes == 8 ? std::memcpy(&value, place, 8) : std::memcpy(&value, place, bytes);
  return value;
}

uint64_t combine_atomically(const Instruction& instruction, uint64_t old_value, uint64_t operand) {
  const Type type = instruction.type;
  const bool is_less = type.kind == 's' ? int64_t(type.extend(operand)) < int64_t(type.extend(old_value)) : type.cut(operand) < old_value;
  if (type.kind == 'f') throw Error("the stand-in does not know the instruction " + instruction.text);
  if (instruction.has(Modifier::add_)) return old_value + operand;
  if (instruction.has(Modifier::and_)) return old_value & operand;
  if (instruction.has(Modifier::or_)) return old_value | operand;
  if (instruction.has(Modifier::exch_)) return operand;
  return is_less == instruction.has(Modifier::min_) ? operand : old_value;
}

class Warp {
 public:
  Warp(const Kernel& kernel, const Launch& launch, unsigned block, unsigned first_thread, Storage& storage, Memories& memories)
      : kernel_(kernel), memories_(memories), first_thread_(first_thread) {
    storage.registers.resize(std::max<size_t>(storage.registers.size(), kernel.registers));
    storage.local.resize(std::max(storage.local.size(), warp_size * kernel.local_bytes));
    registers_ = {storage.registers.data(), kernel.constants.data()};
    local_ = storage.local.data();
    alive_ = ready_ = launch.threads - first_thread >= warp_size ? ~Mask{0} : (Mask{1} << (launch.threads - first_thread)) - 1;
    for (int lane = 0; lane < warp_size; ++lane) {
      const uint64_t special[] = {first_thread + lane, block, launch.threads, launch.blocks, uint64_t(lane)};
      for (int k = 0; k < special_registers; ++k) registers_.variables[k][lane] = special[k];
      for (size_t k = 0; k < launch.arguments.size(); ++k) launch.arguments[k].copy(local(lane) + kernel.parameters[k].offset, std::string::npos);
    }
  }

  // Runs until all threads have ended or wait at one barrier. Returns the position of that barrier, or `nowhere`.
  uint32_t run_to_barrier() {
    ready_ = alive_;
    at_barrier_ = 0;
    const Mask started = alive_;
    while (ready_ != 0) run_earliest_threads();
    if (at_exchange_ != 0) throw Error("not all threads of a warp reach a shuffle or a vote");
    if (alive_ == 0) return nowhere;
    const uint32_t position = positions_[std::countr_zero(alive_)];
    if (threads_at(position, at_barrier_) != started) throw Error("not all threads reach a barrier");
    return position;
  }

  uint64_t instructions() const { return instructions_; }

 private:
  char* local(int lane) const { return local_ + lane * kernel_.local_bytes; }

  Mask threads_at(uint32_t position, Mask among) const {
    Mask found = 0;
    for_each_lane(among, [&](int lane) { found |= Mask{positions_[lane] == position} << lane; });
    return found;
  }

  uint32_t earliest(Mask among) const {
    uint32_t position = nowhere;
    for_each_lane(among, [&](int lane) { position = std::min(position, positions_[lane]); });
    return position;
  }

  void go_to(Mask threads, uint32_t position) {
    for_each_lane(threads, [&](int lane) { positions_[lane] = position; });
  }

  Mask where_true(Operand predicate) const {
    const Lanes& values = registers_.read(predicate);
    Mask mask = 0;
    for (int lane = 0; lane < warp_size; ++lane) mask |= Mask(values[lane] & 1) << lane;
    return mask;
  }

  // Runs the threads that are furthest behind, until they part or catch up with others. So threads join again after a branch.
  void run_earliest_threads() {
    uint32_t position = earliest(ready_);
    const Mask group = threads_at(position, ready_);
    for (const uint32_t others = earliest(ready_ & ~group); position < others;) {
      const Instruction& instruction = kernel_.code[position++];
      ++instructions_;
      Mask active = group;
      if (instruction.is_guarded) active &= instruction.is_guard_negated ? ~where_true(instruction.guard) : where_true(instruction.guard);
      if (active == 0) continue;
      switch (instruction.opcode) {
        case ld_: case st_: case atom_: case red_: access_memory(instruction, active); break;
        case membar_: case fence_: break;
        case bra_:
          if (active == group) {
            position = instruction.target;
            break;
          }
          [[fallthrough]];
        case call_: case ret_: case bar_: case shfl_: case vote_:
          go_to(group, position);
          return control(instruction, active, position);
        default: compute(instruction, registers_, active);
      }
    }
    go_to(group, position);
  }

  // Runs an instruction after which the threads in `active` don't simply go on at `next`.
  void control(const Instruction& instruction, Mask active, uint32_t next) {
    switch (instruction.opcode) {
      case call_:
        for_each_lane(active, [&](int lane) {
          move(instruction.arguments, lane);
          registers_.write(instruction.return_address)[lane] = next;
        });
        [[fallthrough]];
      case bra_: return go_to(active, instruction.target);
      case ret_: return leave_function(instruction, active);
      case bar_: at_barrier_ |= active, ready_ &= ~active; return;
      default: return arrive_at_exchange(instruction, active, next);
    }
  }

  void move(const std::vector<Move>& moves, int lane) {
    for (const Move& one : moves) std::memcpy(local(lane) + one.to, local(lane) + one.from, one.bytes);
  }

  void leave_function(const Instruction& instruction, Mask active) {
    if (instruction.return_address.is_constant) {
      alive_ &= ~active, ready_ &= ~active;
      return;
    }
    for_each_lane(active, [&](int lane) {
      positions_[lane] = registers_.read(instruction.return_address)[lane];
      move(kernel_.code[positions_[lane] - 1].results, lane);
    });
  }

  void arrive_at_exchange(const Instruction& instruction, Mask active, uint32_t next) {
    const int last = instruction.opcode == vote_ ? 2 : 4 + instruction.has_second_result;
    const Mask members = registers_.read(instruction.operands[last])[std::countr_zero(active)];
    at_exchange_ |= active, ready_ &= ~active;
    if (threads_at(next, at_exchange_) != members) return;
    at_exchange_ &= ~members, ready_ |= members;
    instruction.opcode == vote_ ? vote(instruction, members) : shuffle(instruction, members);
  }

  void vote(const Instruction& instruction, Mask members) {
    const Mask ballot = where_true(instruction.operands[1]) & members;
    const Mask result = instruction.has(Modifier::ballot_) ? ballot : instruction.has(Modifier::any_) ? ballot != 0 : ballot == members;
    for_each_lane(members, [&](int lane) { registers_.write(instruction.operands[0])[lane] = result; });
  }

  void shuffle(const Instruction& instruction, Mask members) {
    const Operand* inputs = &instruction.operands[1 + instruction.has_second_result];
    const Lanes values = registers_.read(inputs[0]);
    for_each_lane(members, [&](int lane) {
      const int distance = registers_.read(inputs[1])[lane] & 31, bounds = registers_.read(inputs[2])[lane];
      const int fixed = bounds >> 8 & 31, limit = (lane & fixed) | (bounds & 31 & ~fixed);
      const int source = instruction.has(Modifier::up_)     ? lane - distance
                         : instruction.has(Modifier::down_) ? lane + distance
                         : instruction.has(Modifier::bfly_) ? lane ^ distance
                                                            : (lane & fixed) | (distance & ~fixed);
      const bool is_valid = instruction.has(Modifier::up_) ? source >= limit : source <= limit;
      registers_.write(instruction.operands[0])[lane] = values[is_valid ? source : lane];
      if (instruction.has_second_result) registers_.write(instruction.operands[1])[lane] = is_valid;
    });
  }

  char* locate(const Instruction& instruction, uint64_t address, unsigned bytes, int lane) {
    const bool writes = instruction.opcode != ld_, is_atomic = writes && instruction.opcode != st_;
    if (instruction.has(Modifier::shared_)) address = uint32_t(address) + shared_window;
    if (instruction.has(Modifier::local_) || instruction.has(Modifier::param_)) address += local_window;
    if (address & (bytes - 1)) throw Error("illegal access: a misaligned address in " + instruction.text);
    if (address < shared_window || instruction.has(Modifier::global_)) return memories_.global.access(address, bytes, writes);
    if (address < local_window) return memories_.shared.access(address - shared_window, bytes, first_thread_ + lane, writes, is_atomic);
    if (address - local_window + bytes > kernel_.local_bytes) throw Error("illegal access: beyond the end of local memory");
    return local(lane) + (address - local_window);
  }

  void access_memory(const Instruction& instruction, Mask active) {
    const Opcode opcode = instruction.opcode;
    const int count = instruction.vector_size, bytes = instruction.type.bits / 8;
    const Operand* operands = instruction.operands.data();
    const Operand* address = operands + (opcode == ld_ || opcode == atom_ ? count : 0);
    for_each_lane(active, [&](int lane) {
      char* place = locate(instruction, registers_.read(*address)[lane] + instruction.address_offset, count * bytes, lane);
      for (int k = 0; k < count; ++k, place += bytes) {
        const uint64_t old_value = load(place, bytes);
        if (opcode != ld_) {
          uint64_t value = registers_.read(address[1 + k])[lane];
          if (opcode != st_) value = combine_atomically(instruction, old_value, value);
          bytes == 4 ? std::memcpy(place, &value, 4) : std::memcpy(place, &value, bytes);
        }
        if (address != operands) registers_.write(operands[k])[lane] = instruction.type.extend(old_value);
      }
    });
  }

  const Kernel& kernel_;
  Memories& memories_;
  const unsigned first_thread_;
  Registers registers_;
  char* local_;
  std::array<uint32_t, warp_size> positions_{};  // of the next instruction of each thread
  Mask alive_, ready_, at_barrier_ = 0, at_exchange_ = 0;
  uint64_t instructions_ = 0;
};

uint64_t run_block(const Kernel& kernel, const Launch& launch, unsigned block, Memories& memories) {
  static auto& storages = *new std::array<Storage, 32>;  // kept between launches; KernelMemory lets one kernel run at a time
  std::vector<Warp> warps;
  uint32_t barrier = nowhere;
  const auto run_warp = [&](Warp& warp) {
    const uint32_t reached = warp.run_to_barrier();
    if (&warp != &warps.front() && reached != barrier) throw Error("not all threads reach a barrier");
    barrier = reached;
  };
  memories.shared.pass_barrier();
  for (unsigned thread = 0; thread < launch.threads; thread += warp_size) {
    // If the first warp has ended without a barrier, all warps use its storage, which is in the processor's cache.
    Storage& storage = storages[barrier == nowhere ? 0 : thread / warp_size];
    run_warp(warps.emplace_back(kernel, launch, block, thread, storage, memories));
  }
  while (barrier != nowhere) {
    memories.shared.pass_barrier();
    for (Warp& warp : warps) run_warp(warp);
  }
  return std::ranges::max_element(warps, {}, &Warp::instructions)->instructions();
}

}  // namespace

uint64_t run(const Kernel& kernel, const Launch& launch, stand_in::KernelMemory& memory) {
  Memories memories{memory, SharedMemory(kernel.shared_bytes)};
  uint64_t longest = 0;
  for (unsigned block = 0; block < launch.blocks; ++block) longest = std::max(longest, run_block(kernel, launch, block, memories));
  return longest;
}

}  // namespace ptx
