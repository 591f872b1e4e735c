// The kernels of a delayed bucket whose result stays encoded until it is due, which saves the memory of a decoded copy.
// The reducer runs them, and not the exchange thread: it encodes in the autograd hook, and later decodes into `.grad`.
#pragma once
#include <ATen/core/Tensor.h>

#include <cstdint>
#include <map>
#include <memory>
#include <vector>

#include "engine/work.h"

namespace relaxc {

// A tensor for each parameter's number. Its elements have the same order in memory as the parameter's elements.
using Targets = std::map<int, at::Tensor>;

struct EncodedBucket {
  using Calls = std::vector<std::shared_ptr<Call>>;
  // The calls for each set of message buffers. Round r uses the set r % size().
  std::vector<Calls> encodes, decodes;
  int number = 0;                        // the number of the bucket
  std::map<int, int64_t> elements = {};  // by parameter

  void encode(Work& work) const {
    for (const auto& call : encodes[work.round(number) % encodes.size()])
      call->run({work.iteration, {}, {}, &work, {}});
  }

  // `targets` has a tensor for each parameter of the bucket.
  void decode(const Work& work, const Targets& targets) const {
    Resolver resolver(targets);
    for (const auto& call : decodes[work.round(number) % decodes.size()])
      call->run({work.iteration, {}, {}, &resolver, {}});
  }

 private:
  struct Resolver final : OperandResolver {
    explicit Resolver(const Targets& targets) : targets(targets) {}
    char* value_address(const Segment& segment) const override {
      return address_of(targets.at(segment.parameter), segment.first);
    }
    bool is_unused(int /*parameter*/) const override { return false; }
    const Targets& targets;
  };
};

}  // namespace relaxc
