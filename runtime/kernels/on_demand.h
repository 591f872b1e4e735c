// Allocates and frees the memory of tensors that are needed only part of the time. The tensors keep their sizes, so
// kernel calls stay bound to them. relaxc/worker/exchange/buffers.py is the Python counterpart.
#pragma once
#include <ATen/core/Tensor.h>
#include <c10/core/DeviceGuard.h>

namespace relaxc {

inline bool is_allocated(const at::Tensor& tensor) { return tensor.numel() == 0 || tensor.storage().nbytes() > 0; }

// Allocates uninitialized memory on the current stream. `tensor` must cover its whole storage.
inline void allocate_memory(const at::Tensor& tensor) {
  if (is_allocated(tensor)) return;
  const c10::DeviceGuard guard(tensor.device());
  c10::StorageImpl* storage = tensor.storage().unsafeGetStorageImpl();
  storage->set_data_ptr_noswap(storage->allocator()->allocate(tensor.nbytes()));
  storage->set_nbytes(tensor.nbytes());
}

// Frees the memory. The stream that allocated it may reuse it at once, so that stream must have waited for its uses.
inline void release_memory(const at::Tensor& tensor) {
  c10::StorageImpl* storage = tensor.storage().unsafeGetStorageImpl();
  storage->set_data_ptr_noswap(at::DataPtr(nullptr, tensor.device()));
  storage->set_nbytes(0);
}

}  // namespace relaxc
