// The connections of one rank to the other ranks of a communicator: a Unix socket for each direction of each pair.
#pragma once
#include <atomic>
#include <cstdint>
#include <string>
#include <vector>

#include "durations.h"

namespace mock_gpu {

// Both sides of a message send a header first, so a message waits until its receiver is ready, as a large message of NCCL does.
struct Header {
  uint64_t bytes = 0, kind = 0;  // the sides must agree on these
  uint64_t process = 0, launch = 0;
  Time start = {};  // of the kernel on its stream
};

struct Message {
  int peer;
  bool is_send;
  char* data;
  Header own, peers = {};
  uint64_t progress = 0;  // bytes of the own header, then of the peer's header, then of the data
};

enum class Outcome { done, aborted, peer_is_gone, mismatch };

class Links {
 public:
  explicit Links(const std::atomic<bool>& is_aborted) : is_aborted_(is_aborted) {}

  // Waits for all ranks that use the same name. There is no timeout, as in NCCL.
  Outcome connect(const std::string& name, int rank, int size);
  // Moves the messages at the same time. Messages with the same peer and direction keep their order.
  Outcome transfer(std::vector<Message>& messages);
  void close();

 private:
  const std::atomic<bool>& is_aborted_;
  std::vector<int> outgoing_, incoming_;  // by peer
};

}  // namespace mock_gpu
