// Device memory as one launch of a kernel sees it. Each access sets bits in a bitmap, and the bits become ranges when the kernel ends.
#pragma once
#include <bit>
#include <cstring>
#include <mutex>
#include <vector>

#include "control.h"
#include "memory.h"
#include "ptx/kernel.h"
#include "races.h"

namespace mock_gpu {

class KernelMemory {
 public:
  // With `reaches_host`, the kernel may use all memory of the host but the page of the null pointer, without a check.
  explicit KernelMemory(int device, bool reaches_host = false) : device_(device), reaches_host_(reaches_host) {}

  // Returns where the bytes are stored. The access is aligned to its size, so it lies within one word of the bitmap.
  char* access(uint64_t address, unsigned bytes, bool writes) {
    const uint64_t offset = address - first_address_;
    if (offset >= address_space && reaches_host_ && address >= 4096) return reinterpret_cast<char*>(address);
    if (offset >= address_space) throw ptx::Error("illegal access: an address of the host");
    if (!maps_.is_touched[offset / page]) touch(offset / page);
    maps_.bits[writes][offset / 64] |= ((uint64_t{1} << bytes) - 1) << offset % 64;
    return storage_ + offset;
  }

  std::vector<Access> take_accesses() {
    std::vector<Access> accesses;
    std::sort(pages_.begin(), pages_.end());
    for (bool writes : {false, true})
      for (uint64_t number : pages_) {
        maps_.is_touched[number] = false;
        for (uint64_t word = number * page / 64; word < (number + 1) * page / 64; ++word) take_word(word, writes, accesses);
      }
    return accesses;
  }

 private:
  static constexpr uint64_t page = 512;  // torch's allocator rounds sizes up to this

  struct Maps {
    std::mutex mutex;
    char* is_touched = reserve(address_space / page);
    uint64_t* bits[2] = {reinterpret_cast<uint64_t*>(reserve(address_space / 8)), reinterpret_cast<uint64_t*>(reserve(address_space / 8))};
  };

  void touch(uint64_t number) {
    if (owner_of(address_at(number * page), 1) != device_) throw ptx::Error("illegal access: memory that is not allocated on this device");
    maps_.is_touched[number] = true;
    pages_.push_back(number);
  }

  void take_word(uint64_t word, bool writes, std::vector<Access>& accesses) {
    for (uint64_t& bits = maps_.bits[writes][word]; bits != 0;) {
      const int first = std::countr_zero(bits), length = std::countr_one(bits >> first);
      const char* address = address_at(word * 64 + first);
      Access* last = accesses.empty() ? nullptr : &accesses.back();
      if (last != nullptr && last->writes == writes && static_cast<const char*>(last->address) + last->bytes == address)
        last->bytes += length;
      else
        accesses.push_back({address, size_t(length), writes});
      bits = first + length == 64 ? 0 : bits >> (first + length) << (first + length);
    }
  }

  const int device_;
  const bool reaches_host_;
  const uint64_t first_address_ = reinterpret_cast<uint64_t>(address_at(0));
  char* const storage_ = storage_of(address_at(0));
  Maps& maps_ = immortal<Maps>();
  const std::lock_guard<std::mutex> lock_{maps_.mutex};  // one kernel runs at a time
  std::vector<uint64_t> pages_;
};

}  // namespace mock_gpu
