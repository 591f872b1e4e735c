// Blocks that are sent again because their decode check failed.
//
// A codec with `receive near` decodes a message with the help of the receiver's own values. If these values differ too
// much from the sender's values, a block is decoded wrongly. The `guard` of the codec detects this. For example, rank 0
// sends 3 blocks, and block 1 fails on rank 1. Rank 1 sends back the flags 0, 1, 0, and rank 0 sends block 1 unencoded.
#pragma once
#include <ATen/core/Tensor.h>

#include <memory>

#include "kernels/call.h"
#include "transport/transport.h"

namespace relaxc {

// The failed blocks of one message. Undefined and null if no check failed.
struct ResentBlocks {
  at::Tensor values;
  std::unique_ptr<Request> request;
};

// In these functions, `failed` has a flag for each block of the first operand of `call`. A block has `block` elements,
// or is a whole segment if `block` is 0. The flags and the values of the failed blocks are in host memory.

int64_t count_failed(const at::Tensor& failed);

// Allocates a buffer for the values of the failed blocks.
at::Tensor allocate_failed(const Call& call, const at::Tensor& failed, int64_t block);

// Returns the values of the failed blocks, one block after the other.
at::Tensor gather_failed(const Call& call, const at::Tensor& failed, int64_t block);

// Returns a copy of the whole operand, segment after segment, with `values` in place of the failed blocks.
at::Tensor merge_failed(const Call& call, const at::Tensor& failed, int64_t block, const at::Tensor& values);

}  // namespace relaxc
