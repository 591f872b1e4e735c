// The arithmetic of NCCL's reductions. The mock NCCL combines the ranks in ascending order; NCCL's order is not specified.
#pragma once
#include <nccl.h>

#include <bit>
#include <cstdint>

namespace mock_gpu {

struct Bfloat16 {
  uint16_t bits;

  Bfloat16(float value) {
    const auto all = std::bit_cast<uint32_t>(value);
    bits = value != value ? 0x7FFF : (all + 0x7FFF + (all >> 16 & 1)) >> 16;
  }
  operator float() const { return std::bit_cast<float>(uint32_t{bits} << 16); }
};

// Calls `function` with a zero of the C++ type. The floats of 8 bits can only be moved.
template <typename Function>
auto with_type(ncclDataType_t type, Function function) {
  switch (type) {
    case ncclInt8: return function(int8_t{});
    case ncclInt32: return function(int32_t{});
    case ncclUint32: return function(uint32_t{});
    case ncclInt64: return function(int64_t{});
    case ncclUint64: return function(uint64_t{});
    case ncclFloat16: return function(_Float16{});
    case ncclBfloat16: return function(Bfloat16(0));
    case ncclFloat32: return function(float{});
    case ncclFloat64: return function(double{});
    default: return function(uint8_t{});
  }
}

inline size_t size_of(ncclDataType_t type) {
  return with_type(type, [](auto zero) { return sizeof zero; });
}

// `parts` has `count` elements of each rank.
inline void reduce(void* result, const void* parts, size_t count, int ranks, ncclDataType_t type, ncclRedOp_t op) {
  with_type(type, [&]<typename T>(T) {
    for (size_t k = 0; k < count; ++k) {
      T total = static_cast<const T*>(parts)[k];
      for (int rank = 1; rank < ranks; ++rank) {
        const T next = static_cast<const T*>(parts)[rank * count + k];
        if (op == ncclMax || op == ncclMin) total = (next > total) == (op == ncclMax) ? next : total;
        else total = op == ncclProd ? T(total * next) : T(total + next);
      }
      static_cast<T*>(result)[k] = op == ncclAvg ? T(total / ranks) : total;
    }
  });
}

}  // namespace mock_gpu
