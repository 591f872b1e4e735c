#include "ptx/interpreter.h"

#include <algorithm>
#include <cstring>
#include <deque>
#include <optional>
#include <thread>
#include <utility>

#include "ptx/arithmetic.h"
#include "ptx/shared_memory.h"

namespace ptx {
namespace {

using enum Opcode;
using SixteenBytes [[gnu::vector_size(16), gnu::may_alias]] = char;
constexpr uint32_t nowhere = ~uint32_t{0};

constexpr uint64_t most_registers = 1 << 20, most_local_bytes = (64 << 10) + 64, most_shared_bytes = 228 << 10;
constexpr int polls_in_turn = 24;  // after so many polling loads without a store, the threads let other warps run
constexpr int named_barriers = 16;

// The registers and the local memory of a warp. They have room to grow, since a kernel may gain functions while it runs.
struct Storage {
  Lanes* registers = reinterpret_cast<Lanes*>(mock_gpu::reserve(most_registers * sizeof(Lanes)));
  char* local = mock_gpu::reserve(warp_size * most_local_bytes);
};

class Warp;

// A barrier for some threads of a resident block. It can also tell them whether any of them has a true predicate.
struct NamedBarrier {
  std::vector<std::tuple<Warp*, Mask, Operand>> arrivals;  // the operand gets `any`
  bool any = false;
  unsigned arrived = 0, expected = 0;  // threads; 0 expects all living threads
};

// The memories that the warps of a block share.
struct Memories {
  mock_gpu::KernelMemory* global;
  SharedMemory shared;
  std::vector<NamedBarrier> barriers;  // only in a resident block
  bool has_progress = false;           // a thread has written memory, or has passed a named barrier
  Barriers passed;
  std::optional<GlobalUses> global_uses;  // only if the launch finds races in global memory

  bool is_resident() const { return !barriers.empty(); }
};

// A constant size makes the copy one instruction, which is quick, and which another process can't see half done.
void copy_value(void* to, const void* from, int bytes) {
  bytes == 4 ? std::memcpy(to, from, 4) : bytes == 8 ? std::memcpy(to, from, 8) : std::memcpy(to, from, bytes);
}

uint64_t load(const char* place, int bytes) {
  uint64_t value = 0;
  copy_value(&value, place, bytes);
  return value;
}

uint64_t combine_atomically(const Instruction& instruction, uint64_t old_value, uint64_t operand) {
  const Type type = instruction.type;
  const bool is_less = type.kind == 's' ? int64_t(type.extend(operand)) < int64_t(type.extend(old_value)) : type.cut(operand) < old_value;
  if (type.kind == 'f') throw Error("the mock GPU does not know the instruction " + instruction.text);
  if (instruction.has(Modifier::add_)) return old_value + operand;
  if (instruction.has(Modifier::and_)) return old_value & operand;
  if (instruction.has(Modifier::or_)) return old_value | operand;
  if (instruction.has(Modifier::exch_)) return operand;
  return is_less == instruction.has(Modifier::min_) ? operand : old_value;
}

class Warp {
 public:
  Warp(const Kernel& kernel, const Launch& launch, unsigned block, unsigned first_thread, Storage& storage, Memories& memories)
      : kernel_(kernel), memories_(memories), block_(block), first_thread_(first_thread) {
    registers_ = {storage.registers, kernel.constants.data()};
    local_ = storage.local;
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
    if (at_exchange_ != 0) throw Error("not all threads of a warp reach a shuffle, a vote or a barrier of the warp");
    if (alive_ == 0) return nowhere;
    const uint32_t position = positions_[std::countr_zero(alive_)];
    if (threads_at(position, at_barrier_) != started) throw Error("not all threads reach a barrier");
    return position;
  }

  // In a resident block: runs until each thread has ended, waits for other threads, or has polled for a while.
  void take_turn() {
    registers_.constants = kernel_.constants.data();
    ready_ |= std::exchange(polling_, 0);
    while (ready_ != 0) run_earliest_threads();
  }

  void release(Mask threads, Operand result, bool any) {
    ready_ |= threads;
    if (!result.is_constant) for_each_lane(threads, [&](int lane) { registers_.write(result)[lane] = any; });
  }

  unsigned living() const { return std::popcount(alive_); }
  uint64_t instructions() const { return instructions_; }

 private:
  char* local(int lane) const { return local_ + lane * most_local_bytes; }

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
        case st_: case atom_: case red_:
          access_memory(instruction, active);
          polls_ = 0, memories_.has_progress = true;
          break;
        case ld_:
          access_memory(instruction, active);
          if (!is_poll(instruction) || ++polls_ < polls_in_turn) break;
          polls_ = 0, polling_ |= group, ready_ &= ~group;
          return go_to(group, position);
        case trap_: throw Error(instruction.text);
        case membar_: case fence_: break;
        case bra_:
          if (active == group) {
            position = instruction.target;
            break;
          }
          [[fallthrough]];
        case call_: case ret_: case bar_: case barrier_: case shfl_: case vote_:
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
        if (instruction.is_indirect) {  // all threads call the same function
          const Instruction call = kernel_.resolve(registers_.read(instruction.operands[0])[std::countr_zero(active)]);
          registers_.constants = kernel_.constants.data();
          return control(call, active, next);
        }
        for_each_lane(active, [&](int lane) {
          move(instruction.arguments, lane);
          registers_.write(instruction.return_address)[lane] = next;
        });
        [[fallthrough]];
      case bra_: return go_to(active, instruction.target);
      case ret_: return leave_function(instruction, active);
      case bar_: case barrier_:
        ready_ &= ~active;
        if (memories_.is_resident()) return arrive_at_named_barrier(instruction, active);
        if (instruction.has(Modifier::warp_)) return arrive_at_exchange(instruction, active, next);
        at_barrier_ |= active;
        return;
      default: return arrive_at_exchange(instruction, active, next);
    }
  }

  bool is_poll(const Instruction& load) const {
    return memories_.is_resident() && (load.has(Modifier::volatile_) || load.has(Modifier::relaxed_) || load.has(Modifier::acquire_));
  }

  // The forms are `bar.warp.sync members`, `bar.sync name, threads` and `bar.red.or result, name, [threads,] predicate`.
  void arrive_at_named_barrier(const Instruction& instruction, Mask active) {
    const auto value = [&](int k) { return uint32_t(registers_.read(instruction.operands[k])[std::countr_zero(active)]); };
    if (instruction.has(Modifier::warp_)) {
      const Mask members = value(0) & alive_;
      if (((at_barrier_ |= active) & members) == members) at_barrier_ &= ~members, ready_ |= members;
      return;
    }
    const bool reduces = instruction.has(Modifier::red_), has_count = !reduces || !instruction.operands[3].is_constant;
    if (reduces && !instruction.has(Modifier::or_)) throw Error("the mock GPU does not know the instruction " + instruction.text);
    NamedBarrier& barrier = memories_.barriers.at(value(reduces));
    barrier.expected = has_count ? value(1 + reduces) : 0;
    barrier.any |= reduces && (where_true(instruction.operands[2 + has_count]) & active);
    barrier.arrived += std::popcount(active);
    barrier.arrivals.push_back({this, active, reduces ? instruction.operands[0] : Operand{}});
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
    const int last = instruction.opcode == bar_ ? 0 : instruction.opcode == vote_ ? 2 : 4 + instruction.has_second_result;
    const Mask members = registers_.read(instruction.operands[last])[std::countr_zero(active)];
    at_exchange_ |= active, ready_ &= ~active;
    if (threads_at(next, at_exchange_) != members) return;
    at_exchange_ &= ~members, ready_ |= members;
    if (instruction.opcode == bar_) return memories_.passed.pass_in_warp(first_thread_);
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
    const bool writes = instruction.opcode != ld_;
    const ThreadAccess access{int(first_thread_) + lane, writes, /*is_atomic=*/writes && instruction.opcode != st_};
    if (instruction.has(Modifier::shared_)) address = uint32_t(address) + shared_window;
    if (instruction.has(Modifier::local_) || instruction.has(Modifier::param_)) address += local_window;
    if (address & (bytes - 1)) throw Error("illegal access: a misaligned address in " + instruction.text);
    if (address < shared_window || instruction.has(Modifier::global_)) {
      if (memories_.global_uses) memories_.global_uses->add(address, bytes, block_, access, memories_.passed);
      return memories_.global->access(address, bytes, writes);
    }
    if (address < local_window) return memories_.shared.access(address - shared_window, bytes, access, memories_.passed);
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
      // NCCL's protocol LL reads a value and its flag in one access, while another process writes them.
      alignas(16) char whole[16];
      if (opcode == ld_ && count * bytes == 16) {
        *reinterpret_cast<SixteenBytes*>(whole) = *reinterpret_cast<volatile SixteenBytes*>(place);
        place = whole;
      }
      for (int k = 0; k < count; ++k, place += bytes) {
        const uint64_t old_value = load(place, bytes);
        if (opcode != ld_) {
          uint64_t value = registers_.read(address[1 + k])[lane];
          if (opcode != st_) value = combine_atomically(instruction, old_value, value);
          copy_value(place, &value, bytes);
        }
        if (address != operands) registers_.write(operands[k])[lane] = instruction.type.extend(old_value);
      }
    });
  }

  const Kernel& kernel_;
  Memories& memories_;
  const unsigned block_, first_thread_;
  Registers registers_;
  char* local_;
  std::array<uint32_t, warp_size> positions_{};  // of the next instruction of each thread
  Mask alive_, ready_, at_barrier_ = 0, at_exchange_ = 0, polling_ = 0;
  int polls_ = 0;  // since the last store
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
  memories.passed.pass();
  for (unsigned thread = 0; thread < launch.threads; thread += warp_size) {
    // If the first warp has ended without a barrier, all warps use its storage, which is in the processor's cache.
    Storage& storage = storages[barrier == nowhere ? 0 : thread / warp_size];
    run_warp(warps.emplace_back(kernel, launch, block, thread, storage, memories));
  }
  while (barrier != nowhere) {
    memories.passed.pass();
    for (Warp& warp : warps) run_warp(warp);
  }
  return std::ranges::max_element(warps, {}, &Warp::instructions)->instructions();
}

// A thread block that stays on its multiprocessor while it waits for the host or for another GPU.
struct ResidentBlock {
  Memories memories{nullptr, SharedMemory(most_shared_bytes, /*finds_races=*/false), std::vector<NamedBarrier>(named_barriers)};
  std::deque<Warp> warps;

  // Gives each warp a turn, and opens the complete barriers. Returns the number of living threads.
  unsigned take_turn() {
    unsigned living = 0;
    for (Warp& warp : warps) warp.take_turn(), living += warp.living();
    for (NamedBarrier& barrier : memories.barriers) {
      if (barrier.arrived == 0 || barrier.arrived < (barrier.expected ? barrier.expected : living)) continue;
      for (const auto& [warp, threads, result] : barrier.arrivals) warp->release(threads, result, barrier.any);
      barrier = {}, memories.has_progress = true;
    }
    return living;
  }
};

void sleep_after(int idle_turns) { std::this_thread::sleep_for(std::chrono::microseconds(std::min(100 * idle_turns, 2000))); }

}  // namespace

void run_resident(const Kernel& kernel, const Launch& launch, const std::shared_ptr<const mock_gpu::Operation>& operation) {
  static auto& unused = *new std::vector<Storage>;  // KernelMemory's lock also protects this list and the kernel
  std::vector<Storage> storages;
  std::deque<ResidentBlock> blocks;
  for (int idle_turns = 0;; sleep_after(idle_turns)) {
    mock_gpu::KernelMemory memory(operation->device, /*reaches_host=*/true);
    while (blocks.size() < launch.blocks) {
      ResidentBlock& block = blocks.emplace_back();
      for (unsigned thread = 0; thread < launch.threads; thread += warp_size) {
        if (unused.empty()) unused.emplace_back();
        storages.push_back(unused.back()), unused.pop_back();
        block.warps.emplace_back(kernel, launch, blocks.size() - 1, thread, storages.back(), block.memories);
      }
    }
    unsigned living = 0;
    ++idle_turns;
    for (ResidentBlock& block : blocks) {
      block.memories.global = &memory;
      living += block.take_turn();
      if (std::exchange(block.memories.has_progress, false)) idle_turns = 0;
    }
    check_accesses(operation, memory.take_accesses());
    if (living > 0) continue;
    unused.insert(unused.end(), storages.rbegin(), storages.rend());
    return;
  }
}

uint64_t run(const Kernel& kernel, const Launch& launch, mock_gpu::KernelMemory& memory) {
  Memories memories{&memory, SharedMemory(kernel.shared_bytes)};
  if (launch.finds_global_races) memories.global_uses.emplace();
  uint64_t longest = 0;
  for (unsigned block = 0; block < launch.blocks; ++block) longest = std::max(longest, run_block(kernel, launch, block, memories));
  return longest;
}

}  // namespace ptx
