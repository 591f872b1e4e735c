// Limits each TCP connection of a process to BYTES_PER_SECOND. pacing.py loads this library with LD_PRELOAD.
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <cstdint>

extern "C" int socket(int domain, int type, int protocol) noexcept {
  const int descriptor = syscall(SYS_socket, domain, type, protocol);
  if (descriptor < 0 || (domain != AF_INET && domain != AF_INET6)) return descriptor;
  // An accepted connection inherits both options. With the loopback's segments of 64 KiB, data would come in bursts.
  const uint64_t rate = BYTES_PER_SECOND;
  const int segment = 1460;
  setsockopt(descriptor, SOL_SOCKET, SO_MAX_PACING_RATE, &rate, sizeof rate);
  setsockopt(descriptor, IPPROTO_TCP, TCP_MAXSEG, &segment, sizeof segment);
  return descriptor;
}
