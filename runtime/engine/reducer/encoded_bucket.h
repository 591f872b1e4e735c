// The kernels of a delayed bucket of gradients that stays encoded. The reducer runs them itself: it encodes the gradients in
// their hook, and decodes the result into `.grad` when it is due. So it needs no decoded copy during the delay.
#pragma once
#include <ATen/core/Tensor.h>

#include <cstdint>
#include <map>
#include <memory>
#include <vector>

#include "engine/work.h"

namespace relaxc {

// Tensors in the memory order of their parameters, by the number of the parameter.
using Targets = std::map<int, at::Tensor>;

struct EncodedBucket {
  using Calls = std::vector<std::shared_ptr<Call>>;
  // By version of the messages. Round r uses version r % size().
  std::vector<Calls> encodes, decodes;
  int number = 0;
  std::map<int, int64_t> elements = {};  // by parameter

  void encode(Work& work) const {
    for (const auto& call : encodes[work.round(number) % encodes.size()]) call->run({work.iteration, {}, {}, &work, {}});
  }

  // `targets` has a tensor for each parameter of the bucket.
  void decode(const Work& work, const Targets& targets) const {
    Resolver resolver(targets);
    for (const auto& call : decodes[work.round(number) % decodes.size()]) call->run({work.iteration, {}, {}, &resolver, {}});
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
