// The kernels of a delayed bucket of gradients that stays encoded. The reducer runs them itself: it encodes the gradients in
// their hook, and decodes the result into `.grad` when it is due. So it needs no decoded copy during the delay.
#pragma once
#include <ATen/core/Tensor.h>

#include <cstdint>
#include <map>
#include <memory>
#include <vector>

#include "kernels/call.h"

namespace relaxc {

// Tensors in the memory order of their parameters, by the number of the parameter.
using Targets = std::map<int, at::Tensor>;

struct EncodedBucket {
  using Calls = std::vector<std::shared_ptr<Call>>;
  // By version of the messages. Iteration t uses version t % size().
  std::vector<Calls> encodes, decodes;
  std::map<int, int64_t> elements = {};  // by parameter

  void encode(uint64_t iteration, OperandResolver& gradients) const {
    for (const auto& call : encodes[iteration % encodes.size()]) call->run({iteration, {}, {}, &gradients, {}});
  }

  // `targets` has a tensor for each parameter of the bucket.
  void decode(uint64_t iteration, const Targets& targets) const {
    Resolver resolver(targets);
    for (const auto& call : decodes[iteration % decodes.size()]) call->run({iteration, {}, {}, &resolver, {}});
  }

 private:
  struct Resolver final : OperandResolver {
    explicit Resolver(const Targets& targets) : targets(targets) {}
    char* value_address(const Segment& segment) const override { return address_of(targets.at(segment.parameter), segment.first); }
    bool is_unused(int /*parameter*/) const override { return false; }
    const Targets& targets;
  };
};

}  // namespace relaxc
