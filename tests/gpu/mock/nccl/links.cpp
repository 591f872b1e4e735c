#include "nccl/links.h"

#include <poll.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <cerrno>
#include <set>
#include <utility>

namespace mock_gpu {
namespace {

constexpr int abort_check_ms = 20;

// A file, since an abstract address would not reach the network namespaces of `relaxc hosts`. It exists only during `connect`.
sockaddr_un address_of(const std::string& name, int rank) {
  sockaddr_un address{AF_UNIX, {}};
  const std::string path = "/tmp/mock-nccl-" + std::to_string(std::hash<std::string>()(name)) + "-" + std::to_string(rank);
  path.copy(address.sun_path, sizeof address.sun_path - 1);
  return address;
}

int open_socket() { return socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0); }

bool is_complete(const Message& message) { return message.progress == 2 * sizeof(Header) + message.own.bytes; }

// Moves bytes until the message is complete or the socket would block. In the second case it adds to `waits`.
Outcome advance(Message& message, int socket, std::vector<pollfd>& waits) {
  while (!is_complete(message)) {
    const uint64_t part = std::min<uint64_t>(message.progress / sizeof(Header), 2), done = message.progress - part * sizeof(Header);
    char* const places[] = {reinterpret_cast<char*>(&message.own), reinterpret_cast<char*>(&message.peers), message.data};
    const uint64_t left = (part == 2 ? message.own.bytes : sizeof(Header)) - done;
    const bool writes = part == 0 || (part == 2 && message.is_send);
    const ssize_t moved = writes ? send(socket, places[part] + done, left, MSG_DONTWAIT | MSG_NOSIGNAL) : recv(socket, places[part] + done, left, MSG_DONTWAIT);
    if (moved < 0 && (errno == EAGAIN || errno == EINTR)) return waits.push_back({socket, short(writes ? POLLOUT : POLLIN), 0}), Outcome::done;
    if (moved <= 0) return Outcome::peer_is_gone;
    message.progress += moved;
    const bool has_headers = message.progress >= 2 * sizeof(Header);
    if (has_headers && (message.own.bytes != message.peers.bytes || message.own.kind != message.peers.kind)) return Outcome::mismatch;
  }
  return Outcome::done;
}

}  // namespace

Outcome Links::connect(const std::string& name, int rank, int size) {
  outgoing_.assign(size, -1);
  incoming_.assign(size, -1);
  const int listener = open_socket();
  const sockaddr_un own = address_of(name, rank);
  const bool listens = bind(listener, reinterpret_cast<const sockaddr*>(&own), sizeof own) == 0 && listen(listener, size) == 0;
  for (int peer = 0; peer < size && listens; ++peer) {
    if (peer == rank) continue;
    const sockaddr_un address = address_of(name, peer);
    outgoing_[peer] = open_socket();
    while (!is_aborted_ && ::connect(outgoing_[peer], reinterpret_cast<const sockaddr*>(&address), sizeof address) != 0) usleep(5000);
    send(outgoing_[peer], &rank, sizeof rank, MSG_NOSIGNAL);
  }
  for (int missing = size - 1; missing > 0 && listens && !is_aborted_;) {
    pollfd wait{listener, POLLIN, 0};
    if (poll(&wait, 1, abort_check_ms) <= 0) continue;
    const int socket = accept4(listener, nullptr, nullptr, SOCK_CLOEXEC);
    if (int peer; recv(socket, &peer, sizeof peer, MSG_WAITALL) == sizeof peer) incoming_[peer] = socket, --missing;
  }
  ::close(listener);
  if (listens) unlink(own.sun_path);
  return !listens ? Outcome::mismatch : is_aborted_ ? Outcome::aborted : Outcome::done;
}

Outcome Links::transfer(std::vector<Message>& messages) {
  while (!is_aborted_) {
    std::vector<pollfd> waits;
    std::set<int> busy;
    for (Message& message : messages) {
      const int socket = (message.is_send ? outgoing_ : incoming_)[message.peer];
      if (busy.contains(socket)) continue;
      if (const Outcome outcome = advance(message, socket, waits); outcome != Outcome::done) return outcome;
      if (!is_complete(message)) busy.insert(socket);
    }
    if (waits.empty()) return Outcome::done;
    poll(waits.data(), waits.size(), abort_check_ms);
  }
  return Outcome::aborted;
}

void Links::close() {
  for (auto* sockets : {&outgoing_, &incoming_})
    for (int& socket : *sockets) ::close(std::exchange(socket, -1));
}

}  // namespace mock_gpu
