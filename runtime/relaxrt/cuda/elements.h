// Loads and stores of a thread's elements, with as few accesses as their address allows.
#pragma once
#include "relaxrt/bits.h"

namespace relaxrt {

// An f32 that was read from a bf16, in half of the scratch memory.
struct kept_bf16 {
  uint16_t bits;
  __device__ __forceinline__ void operator=(float v) { bits = uint16_t(bits_of(v) >> 16); }
  __device__ __forceinline__ operator float() const { return from_bits(int32_t(uint32_t(bits) << 16)); }
};

// An integer of so many bytes. NVRTC would split the access of a struct, and not always join the parts again.
template <int bytes>
struct unit;
template <>
struct unit<4> {
  typedef uint32_t type;
};
template <>
struct unit<8> {
  typedef uint64_t type;
};
template <>
struct unit<16> {
  typedef unsigned __int128 type;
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

// Tells the compiler that an address isn't in shared memory. It can then reorder the accesses of both.
RELAXRT_INLINE void assume_global(const void* address) { __builtin_assume(__isGlobal(address)); }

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

// COUNT neighbouring items, whose address is aligned for a unit.
template <int COUNT, class Item>
RELAXRT_INLINE void load_vector(const void* from, Item* into) {
  typedef vector_of<Item, COUNT> Vector;
  Vector vector;
#pragma unroll
  for (int u = 0; u < Vector::bytes / Vector::each; ++u) vector.units[u] = static_cast<const typename Vector::Unit*>(from)[u];
#pragma unroll
  for (int j = 0; j < COUNT; ++j) into[j] = vector.items[j];
}

// Each unit has its own union, since the compiler may put a union of several units into local memory.
template <int COUNT, class Item>
RELAXRT_INLINE void store_vector(void* to, const Item* from) {
  constexpr int PER_UNIT = vector_of<Item, COUNT>::each / int(sizeof(Item));
  typedef vector_of<Item, PER_UNIT> Vector;
#pragma unroll
  for (int u = 0; u < COUNT / PER_UNIT; ++u) {
    Vector vector;
#pragma unroll
    for (int j = 0; j < PER_UNIT; ++j) vector.items[j] = from[u * PER_UNIT + j];
    static_cast<typename Vector::Unit*>(to)[u] = vector.units[0];
  }
}

// The elements that a thread takes at once, of a block of n elements: RUNS runs of RUN neighbours. Between two of its runs lies
// a run of each other thread, so that the accesses of a warp coalesce.
//
// If WHOLE_BLOCK isn't 0, the block has so many elements, the tiles fill it, and all operands are aligned. The code then needs
// no tests, and has all its loads in flight together. Any other tile has one run.
template <int THREADS, int RUN_ELEMENTS, int RUNS = 1, int WHOLE_BLOCK = 0>
struct tile {
  static constexpr int32_t RUN = RUN_ELEMENTS, STEP = THREADS * RUN, EACH = RUNS * RUN, BLOCK = WHOLE_BLOCK;
  static constexpr bool IS_WHOLE = BLOCK > 0, IS_THE_ONLY_ONE = BLOCK == THREADS * EACH;
  int32_t first, n;

  __device__ __forceinline__ int32_t index(int32_t j) const { return first + j / RUN * STEP + j % RUN; }
  __device__ __forceinline__ bool has(int32_t j) const { return IS_WHOLE || index(j) < n; }
};

// Whether runs of an operand can be accessed as vectors.
template <int RUN, class Item>
RELAXRT_INLINE bool has_vectors(const Item* address) {
  return aligned(address, vector_of<Item, RUN>::each);
}

// Scratch is aligned, and has room for whole runs.
template <class Tile, class Item>
RELAXRT_INLINE void load_scratch(const Tile& tile, const Item* from, Item (&into)[Tile::EACH]) {
#pragma unroll
  for (int j = 0; j < Tile::EACH; j += Tile::RUN) load_vector<Tile::RUN>(from + tile.index(j), into + j);
}

template <class Tile, class Item>
RELAXRT_INLINE void store_scratch(const Tile& tile, Item* to, const Item (&from)[Tile::EACH]) {
#pragma unroll
  for (int j = 0; j < Tile::EACH; j += Tile::RUN) store_vector<Tile::RUN>(to + tile.index(j), from + j);
}

// Scratch that no other thread reads. It stays in registers if the thread has only one tile.
template <class Tile, class Item>
struct own_scratch {
  Item* memory;
  Item registers[Tile::EACH];
};

template <class Tile, class Item>
RELAXRT_INLINE void load_scratch(const Tile& tile, const own_scratch<Tile, Item>& from, Item (&into)[Tile::EACH]) {
  if (!Tile::IS_THE_ONLY_ONE) return load_scratch(tile, from.memory, into);
#pragma unroll
  for (int j = 0; j < Tile::EACH; ++j) into[j] = from.registers[j];
}

template <class Tile, class Item>
RELAXRT_INLINE void store_scratch(const Tile& tile, own_scratch<Tile, Item>& to, const Item (&from)[Tile::EACH]) {
  if (!Tile::IS_THE_ONLY_ONE) return store_scratch(tile, to.memory, from);
#pragma unroll
  for (int j = 0; j < Tile::EACH; ++j) to.registers[j] = from[j];
}

// The elements of an operand, whose address is a multiple of the size of an element. Elements after the block's end are 0.
template <class Tile, class Item>
RELAXRT_INLINE void load_elements(const Tile& tile, const Item* from, Item (&into)[Tile::EACH]) {
  if (Tile::IS_WHOLE || (tile.has(Tile::EACH - 1) && has_vectors<Tile::RUN>(from))) return load_scratch(tile, from, into);
#pragma unroll
  for (int j = 0; j < Tile::EACH; ++j) into[j] = tile.has(j) ? from[tile.index(j)] : Item(0);
}

template <class Tile, class Item>
RELAXRT_INLINE void store_elements(const Tile& tile, Item* to, const Item (&from)[Tile::EACH]) {
  if (Tile::IS_WHOLE || (tile.has(Tile::EACH - 1) && has_vectors<Tile::RUN>(to))) return store_scratch(tile, to, from);
#pragma unroll
  for (int j = 0; j < Tile::EACH; ++j)
    if (tile.has(j)) to[tile.index(j)] = from[j];
}

// The same for a field of a message, at any address.
template <class Tile, class Item>
RELAXRT_INLINE void load_message(const Tile& tile, const uint8_t* from, Item (&into)[Tile::EACH]) {
  const Item* const items = reinterpret_cast<const Item*>(from);
  if (tile.has(Tile::EACH - 1) && has_vectors<Tile::RUN>(items)) return load_scratch(tile, items, into);
#pragma unroll
  for (int j = 0; j < Tile::EACH; ++j) into[j] = tile.has(j) ? read<Item>(from + tile.index(j) * sizeof(Item)) : Item(0);
}

template <class Tile, class Item>
RELAXRT_INLINE void store_message(const Tile& tile, uint8_t* to, const Item (&from)[Tile::EACH]) {
  Item* const items = reinterpret_cast<Item*>(to);
  if (tile.has(Tile::EACH - 1) && has_vectors<Tile::RUN>(items)) return store_scratch(tile, items, from);
#pragma unroll
  for (int j = 0; j < Tile::EACH; ++j)
    if (tile.has(j)) write(to + tile.index(j) * sizeof(Item), from[j]);
}

}  // namespace relaxrt
