// Loads and stores of neighbouring elements by one thread, with as few accesses as their address allows.
#pragma once
#include "relaxrt/bits.h"

namespace relaxrt {

// An f32 that was read from a bf16, in half of the scratch memory.
struct kept_bf16 {
  uint16_t bits;
  __device__ __forceinline__ void operator=(float v) { bits = uint16_t(bits_of(v) >> 16); }
  __device__ __forceinline__ operator float() const { return from_bits(int32_t(uint32_t(bits) << 16)); }
};

struct alignas(8) two_words {
  uint32_t words[2];
};
struct alignas(16) four_words {
  uint32_t words[4];
};

template <int bytes>
struct unit;
template <>
struct unit<4> {
  typedef uint32_t type;
};
template <>
struct unit<8> {
  typedef two_words type;
};
template <>
struct unit<16> {
  typedef four_words type;
};

// COUNT items, and the same bytes as units of at most 16 bytes, which one access loads or stores.
template <class Item, int COUNT>
union vector_of {
  static constexpr int bytes = COUNT * int(sizeof(Item)), each = bytes < 16 ? bytes : 16;
  typedef typename unit<each>::type Unit;
  Item items[COUNT];
  Unit units[bytes / each];
};

RELAXRT_INLINE bool aligned(const void* address, int bytes) { return uintptr_t(address) % unsigned(bytes) == 0; }

template <class Item>
RELAXRT_INLINE Item read(const uint8_t* from) {
  if (aligned(from, sizeof(Item))) return *reinterpret_cast<const Item*>(from);
  union {
    Item item;
    uint8_t bytes[sizeof(Item)];
  } value;
#pragma unroll
  for (int b = 0; b < int(sizeof(Item)); ++b) value.bytes[b] = from[b];
  return value.item;
}

template <class Item>
RELAXRT_INLINE void write(uint8_t* to, Item item) {
  if (aligned(to, sizeof(Item))) {
    *reinterpret_cast<Item*>(to) = item;
    return;
  }
  union {
    Item item;
    uint8_t bytes[sizeof(Item)];
  } value;
  value.item = item;
#pragma unroll
  for (int b = 0; b < int(sizeof(Item)); ++b) to[b] = value.bytes[b];
}

// COUNT elements of scratch, which is aligned to 16 bytes.
template <class Item, int COUNT>
RELAXRT_INLINE void load_vector(const void* from, Item (&into)[COUNT]) {
  typedef vector_of<Item, COUNT> Vector;
  Vector vector;
#pragma unroll
  for (int u = 0; u < Vector::bytes / Vector::each; ++u) vector.units[u] = static_cast<const typename Vector::Unit*>(from)[u];
#pragma unroll
  for (int j = 0; j < COUNT; ++j) into[j] = vector.items[j];
}

template <class Item, int COUNT>
RELAXRT_INLINE void store_vector(void* to, const Item (&from)[COUNT]) {
  typedef vector_of<Item, COUNT> Vector;
  Vector vector;
#pragma unroll
  for (int j = 0; j < COUNT; ++j) vector.items[j] = from[j];
#pragma unroll
  for (int u = 0; u < Vector::bytes / Vector::each; ++u) static_cast<typename Vector::Unit*>(to)[u] = vector.units[u];
}

// At most `left` elements of an operand, whose address is a multiple of the size of an element. Further elements are 0.
template <class Item, int COUNT>
RELAXRT_INLINE void load_elements(const Item* from, int32_t left, Item (&into)[COUNT]) {
  if (left >= COUNT && aligned(from, vector_of<Item, COUNT>::each)) return load_vector(from, into);
#pragma unroll
  for (int j = 0; j < COUNT; ++j) into[j] = j < left ? from[j] : Item(0);
}

template <class Item, int COUNT>
RELAXRT_INLINE void store_elements(Item* to, int32_t left, const Item (&from)[COUNT]) {
  if (left >= COUNT && aligned(to, vector_of<Item, COUNT>::each)) return store_vector(to, from);
#pragma unroll
  for (int j = 0; j < COUNT; ++j)
    if (j < left) to[j] = from[j];
}

// At most `left` elements of a message, at any address.
template <class Item, int COUNT>
RELAXRT_INLINE void load_message(const uint8_t* from, int32_t left, Item (&into)[COUNT]) {
  if (left >= COUNT && aligned(from, vector_of<Item, COUNT>::each)) return load_vector(from, into);
#pragma unroll
  for (int j = 0; j < COUNT; ++j) into[j] = j < left ? read<Item>(from + j * int(sizeof(Item))) : Item(0);
}

template <class Item, int COUNT>
RELAXRT_INLINE void store_message(uint8_t* to, int32_t left, const Item (&from)[COUNT]) {
  if (left >= COUNT && aligned(to, vector_of<Item, COUNT>::each)) return store_vector(to, from);
#pragma unroll
  for (int j = 0; j < COUNT; ++j)
    if (j < left) write<Item>(to + j * int(sizeof(Item)), from[j]);
}

}  // namespace relaxrt
