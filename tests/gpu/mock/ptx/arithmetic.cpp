#include "ptx/arithmetic.h"

#include <algorithm>
#include <cmath>
#include <type_traits>

namespace ptx {
namespace {

using enum Opcode;
using u64 = uint64_t;

// An instruction with one result. Calling it with a function of a lane's number writes the function's values to the result.
struct Step {
  const Instruction& instruction;
  Lanes& result;
  const Lanes &a, &b, &c, &d;
  Mask mask;

  template <typename Function>
  void operator()(Function function) const {
    if (mask != ~Mask{0}) return for_each_lane(mask, [&](int lane) { result[lane] = function(lane); });
    Lanes values;  // unlike the result, this can't be an operand, so the compiler vectorizes the loop
    for (int lane = 0; lane < warp_size; ++lane) values[lane] = function(lane);
    result = values;
  }

  bool has(Modifier modifier) const { return instruction.has(modifier); }
  [[noreturn]] void refuse() const { throw Error("the mock GPU does not know the instruction " + instruction.text); }
};

template <typename Real>
Real real(u64 bits) {
  return std::bit_cast<Real>(std::conditional_t<sizeof(Real) == 4, uint32_t, u64>(bits));
}

u64 bits_of(float value) { return value == value ? std::bit_cast<uint32_t>(value) : 0x7FFFFFFF; }  // a GPU makes only this NaN
u64 bits_of(double value) { return std::bit_cast<u64>(value); }

template <typename Value>
void compare(const Step& step, Value value) {
  // For each comparison, in the order of Modifier, the relations in which it is true.
  enum { less = 1, equal = 2, greater = 4, unordered = 8 };
  static constexpr int ordered[] = {equal, less | greater, less, less | equal, greater, greater | equal};
  const int index = std::countr_zero(step.instruction.modifiers);
  if (index > int(Modifier::nan_) || std::popcount(step.instruction.modifiers) > 1 || step.instruction.has_second_result) step.refuse();
  const int accepted = step.has(Modifier::nan_) ? unordered : step.has(Modifier::num_) ? less | equal | greater : ordered[index % 6] | index / 6 * unordered;
  step([&](int l) {
    const auto a = value(step.a[l]), b = value(step.b[l]);
    return (accepted & (a < b ? less : a == b ? equal : a > b ? greater : unordered)) != 0;
  });
}

template <typename Real>
Real extremum(Real a, Real b, bool is_minimum, bool keeps_nan) {
  if (a != a || b != b) return keeps_nan ? a + b : a != a ? b : a;
  return (a == b ? std::signbit(a) : a < b) == is_minimum ? a : b;
}

template <typename Real>
void compute_real(const Step& step) {
  const auto a = [&](int l) { return real<Real>(step.a[l]); };
  const auto b = [&](int l) { return real<Real>(step.b[l]); };
  const auto set = [&](auto function) { step([&](int l) { return bits_of(Real(function(l))); }); };
  const Opcode opcode = step.instruction.opcode;
  switch (opcode) {
    case add_: return set([&](int l) { return a(l) + b(l); });
    case sub_: return set([&](int l) { return a(l) - b(l); });
    case mul_: return set([&](int l) { return a(l) * b(l); });
    case div_: return set([&](int l) { return a(l) / b(l); });
    case fma_: return set([&](int l) { return std::fma(a(l), b(l), real<Real>(step.c[l])); });
    case sqrt_: return set([&](int l) { return std::sqrt(a(l)); });
    case rsqrt_: return set([&](int l) { return 1 / std::sqrt(a(l)); });
    case abs_: return set([&](int l) { return std::fabs(a(l)); });
    case neg_: return set([&](int l) { return -a(l); });
    case min_:
    case max_: return set([&](int l) { return extremum(a(l), b(l), opcode == min_, step.has(Modifier::NaN_)); });
    case rcp_: {
      const int dropped = sizeof(Real) == 8 && step.has(Modifier::approx_) ? 32 : 0;
      return step([&](int l) { return bits_of(1 / a(l)) >> dropped << dropped; });
    }
    case copysign_: {
      const u64 sign = u64{1} << (8 * sizeof(Real) - 1);
      return step([&](int l) { return (step.a[l] & sign) | (step.b[l] & ~sign); });
    }
    case setp_: return compare(step, [](u64 bits) { return real<Real>(bits); });
    default: step.refuse();
  }
}

// Arithmetic on one or two numbers of 16 bits. f32 is wide enough that rounding twice changes nothing.
void compute_halves(const Step& step) {
  const Opcode opcode = step.instruction.opcode;
  if (opcode != add_ && opcode != mul_ && opcode != min_ && opcode != max_) step.refuse();
  const bool is_f16 = step.instruction.type.kind == 'h';
  const auto widen = [=](uint16_t bits) { return is_f16 ? float(std::bit_cast<_Float16>(bits)) : real<float>(u64{bits} << 16); };
  const auto one = [&](uint16_t first, uint16_t second) -> u64 {
    const float a = widen(first), b = widen(second), c = opcode == add_ ? a + b : opcode == mul_ ? a * b : extremum(a, b, opcode == min_, false);
    return c != c ? 0x7FFF : is_f16 ? std::bit_cast<uint16_t>(_Float16(c)) : (bits_of(c) + 0x7FFF + (bits_of(c) >> 16 & 1)) >> 16;
  };
  step([&](int l) { return one(step.a[l], step.b[l]) | one(step.a[l] >> 16, step.b[l] >> 16) << 16; });
}

u64 permute_bytes(u64 bytes, u64 selectors) {
  u64 result = 0;
  for (int k = 0; k < 4; ++k, selectors >>= 4) {
    const int8_t byte = bytes >> 8 * (selectors & 7);
    result |= u64(uint8_t(selectors & 8 ? byte >> 7 : byte)) << 8 * k;
  }
  return result;
}

u64 low_bits(unsigned count) { return count >= 64 ? ~u64{0} : (u64{1} << count) - 1; }

u64 reverse_bits(u64 value, int bits) {
  u64 result = 0;
  for (int k = 0; k < bits; ++k) result = result << 1 | (value >> k & 1);
  return result;
}

// `Integer` is int64_t or uint64_t. Narrower operands are extended to it.
template <typename Integer>
void compute_integer(const Step& step) {
  using Wide = std::conditional_t<std::is_signed_v<Integer>, __int128, unsigned __int128>;
  const unsigned bits = step.instruction.type.bits, unused = 64 - bits;
  const auto extend = [=](u64 value) { return Integer(value << unused) >> unused; };
  const auto a = [&](int l) { return extend(step.a[l]); };
  const auto b = [&](int l) { return extend(step.b[l]); };
  const auto relu = [has = step.has(Modifier::relu_)](Integer value) { return has ? std::max<Integer>(value, 0) : value; };
  const auto pair = [&](int l) { return step.b[l] << 32 | uint32_t(step.a[l]); };
  switch (step.instruction.opcode) {
    case add_: return step([&](int l) { return step.a[l] + step.b[l]; });
    case sub_: return step([&](int l) { return step.a[l] - step.b[l]; });
    case mul_:
    case mad_:
      if (step.has(Modifier::hi_)) return step([&](int l) { return u64(Wide(a(l)) * b(l) >> bits) + step.c[l]; });
      return step([&](int l) { return u64(a(l)) * u64(b(l)) + step.c[l]; });
    case div_: return step([&](int l) { return b(l) == 0 ? ~u64{0} : u64(Wide(a(l)) / b(l)); });
    case rem_: return step([&](int l) { return b(l) == 0 ? u64(a(l)) : u64(Wide(a(l)) % b(l)); });
    case abs_: return step([&](int l) { return int64_t(a(l)) < 0 ? -step.a[l] : step.a[l]; });
    case neg_: return step([&](int l) { return -step.a[l]; });
    case min_: return step([&](int l) { return relu(std::min(a(l), b(l))); });
    case max_: return step([&](int l) { return relu(std::max(a(l), b(l))); });
    case bfind_:
      if (!step.has(Modifier::shiftamt_) || std::is_signed_v<Integer>) step.refuse();
      return step([&](int l) { return a(l) == 0 ? ~u64{0} : std::countl_zero(u64(a(l))) - unused; });
    case and_: return step([&](int l) { return step.a[l] & step.b[l]; });
    case or_: return step([&](int l) { return step.a[l] | step.b[l]; });
    case xor_: return step([&](int l) { return step.a[l] ^ step.b[l]; });
    case not_: return step([&](int l) { return ~step.a[l]; });
    case shl_: return step([&](int l) { return uint32_t(step.b[l]) >= bits ? 0 : step.a[l] << uint32_t(step.b[l]); });
    case shr_: return step([&](int l) { return uint32_t(step.b[l]) >= bits ? a(l) >> (bits - 1) >> 1 : a(l) >> uint32_t(step.b[l]); });
    case shf_: return step([&](int l) { return step.has(Modifier::l_) ? pair(l) << step.c[l] % 32 >> 32 : pair(l) >> step.c[l] % 32; });
    case popc_: return step([&](int l) { return std::popcount(u64(a(l))); });
    case clz_: return step([&](int l) { return std::countl_zero(u64(a(l))) - unused; });
    case brev_: return step([&](int l) { return reverse_bits(step.a[l], bits); });
    case prmt_: return step([&](int l) { return step.has(Modifier::f4e_) ? pair(l) >> 8 * (step.c[l] & 3) : permute_bytes(pair(l), step.c[l]); });
    case bfe_:
      return step([&](int l) {
        const Type field{step.instruction.type.kind, std::min<int>(uint8_t(step.c[l]), 64)};
        return field.bits == 0 ? 0 : field.extend(Wide(a(l)) >> std::min<int>(uint8_t(step.b[l]), 64));
      });
    case bfi_:
      return step([&](int l) {
        const unsigned position = uint8_t(step.c[l]);
        if (position >= bits) return step.b[l];
        const u64 field = low_bits(uint8_t(step.d[l])) << position;
        return (step.b[l] & ~field) | (step.a[l] << position & field);
      });
    case setp_: return compare(step, extend);
    default: step.refuse();
  }
}

// Conversions to integers saturate.
u64 real_to_integer(double value, Type from, Type to) {
  if (value != value) return from.bits == 64 || to.bits == 64 ? u64{1} << (to.bits - 1) : 0;
  const bool is_signed = to.kind == 's';
  const u64 largest = low_bits(to.bits - is_signed);
  const double limit = 2.0 * double(largest / 2 + 1);
  if (value >= limit) return largest;
  return is_signed ? u64(int64_t(std::max(value, -limit))) : u64(std::max(value, 0.0));
}

void convert(const Step& step) {
  const Type to = step.instruction.type, from = step.instruction.source_type;
  const auto to_real = [&](auto value) { return to.bits == 32 ? bits_of(float(value)) : bits_of(double(value)); };
  if (from.kind != 'f' && to.kind != 'f') return step([&](int l) { return to.extend(from.extend(step.a[l])); });
  if (from.kind == 's') return step([&](int l) { return to_real(int64_t(from.extend(step.a[l]))); });
  if (from.kind != 'f') return step([&](int l) { return to_real(from.cut(step.a[l])); });
  step([&](int l) {
    double value = from.bits == 32 ? real<float>(step.a[l]) : real<double>(step.a[l]);
    if (step.has(Modifier::rni_)) value = std::nearbyint(value);
    if (step.has(Modifier::rzi_)) value = std::trunc(value);
    if (step.has(Modifier::rmi_)) value = std::floor(value);
    if (step.has(Modifier::rpi_)) value = std::ceil(value);
    return to.kind == 'f' ? to_real(value) : real_to_integer(value, from, to);
  });
}

// A move that splits a register into several, or joins several.
void move_parts(const Instruction& instruction, Registers registers, Mask mask) {
  const int parts = instruction.vector_size;
  const Type part{'b', instruction.type.bits / parts};
  const auto& operands = instruction.operands;
  for_each_lane(mask, [&](int l) {
    u64 whole = instruction.starts_with_vector ? registers.read(operands[parts])[l] : 0;
    for (int k = 0; k < parts; ++k) {
      if (instruction.starts_with_vector) registers.write(operands[k])[l] = whole >> k * part.bits;
      else whole |= part.cut(registers.read(operands[1 + k])[l]) << k * part.bits;
    }
    if (!instruction.starts_with_vector) registers.write(operands[0])[l] = whole;
  });
}

}  // namespace

void compute(const Instruction& instruction, Registers registers, Mask mask) {
  if (instruction.vector_size > 1) return move_parts(instruction, registers, mask);
  const auto read = [&](int k) -> const Lanes& { return registers.read(instruction.operands[k]); };
  const Step step{instruction, registers.write(instruction.operands[0]), read(1), read(2), read(3), read(4), mask};
  switch (instruction.opcode) {
    case mov_: return step([&](int l) { return step.a[l] + instruction.address_offset; });
    case selp_: return step([&](int l) { return step.c[l] & 1 ? step.a[l] : step.b[l]; });
    case cvt_: return convert(step);
    case cvta_: {
      const u64 window = step.has(Modifier::global_) ? 0 : step.has(Modifier::shared_) ? shared_window : local_window;
      const u64 shift = step.has(Modifier::to_) ? -window : window;
      return step([&](int l) { return step.a[l] + shift; });
    }
    default:
      if (instruction.type.kind == 'h' || instruction.type.kind == 'g') return compute_halves(step);
      if (instruction.type.kind == 'f') return instruction.type.bits == 32 ? compute_real<float>(step) : compute_real<double>(step);
      return instruction.type.kind == 's' ? compute_integer<int64_t>(step) : compute_integer<u64>(step);
  }
}

}  // namespace ptx
