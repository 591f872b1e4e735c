#include <stdexcept>

#include "transport/transport.h"

namespace relaxc {
namespace {

class CompletedRequest final : public Request {
 public:
  bool wait(int) override { return true; }
  void abort() override {}
};

class SingleRankTransport final : public Transport {
 public:
  std::unique_ptr<Request> send(const at::Tensor&, int, int) override { throw no_peer(); }
  std::unique_ptr<Request> receive(const at::Tensor&, int, int) override { throw no_peer(); }
  std::unique_ptr<Request> all_reduce(const at::Tensor&) override { return std::make_unique<CompletedRequest>(); }

 private:
  static std::logic_error no_peer() { return std::logic_error("a run with one worker has no peers"); }
};

}  // namespace

std::unique_ptr<Transport> single_rank_transport() { return std::make_unique<SingleRankTransport>(); }

}  // namespace relaxc
