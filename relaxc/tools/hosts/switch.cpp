// Connects network namespaces by links with a rate, a delay and losses. Linux can do the same with `tc ... netem`, but many
// kernels lack it.
//
//     switch BITS_PER_SECOND DELAY_SECONDS LOSS CONGESTION_CONTROL PID...
//
// Each PID is a process in the namespace of a host. The host gets the interface eth0 (a TUN device) and the address
// 10.77.0.N, where N counts from 1. A packet passes the sender's link, waits for the delay, and passes the receiver's link. A
// link is a queue of limited length that is emptied at the rate. The program prints "ready" and runs until it is killed. A line
// on its standard input is a new rate.
#include <arpa/inet.h>
#include <fcntl.h>
#include <linux/if_tun.h>
#include <linux/rtnetlink.h>
#include <net/if.h>
#include <poll.h>
#include <sched.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <fstream>
#include <memory>
#include <queue>
#include <random>
#include <string>
#include <vector>

namespace {

constexpr char interface_name[] = "eth0";
constexpr unsigned address_of_host_0 = 10u << 24 | 77u << 16 | 1u;
constexpr int mtu = 1500;
constexpr int ip_and_tcp_header = 52;  // with timestamps

// As virtio_net_hdr of linux/virtio_net.h, which some versions of C++ can't read.
struct OffloadHeader {
  uint8_t flags, gso_type;
  uint16_t header_length, gso_size, checksum_start, checksum_offset;
};
constexpr int largest_packet = 65536 + sizeof(OffloadHeader);
// The queue of a link holds the largest of these: so many bytes, so many seconds at its rate, or one round trip.
constexpr double shortest_queue = 1 << 20;
constexpr double shortest_queue_seconds = 0.025;

[[noreturn]] void fail(const std::string& what) {
  std::fprintf(stderr, "%s: %s\n", what.c_str(), std::strerror(errno));
  std::exit(1);
}

// Times are seconds of the steady clock.
double now() { return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count(); }

void configure(int socket, unsigned long request, ifreq& settings, const char* what) {
  if (ioctl(socket, request, &settings) < 0) fail(what);
}

sockaddr as_address(unsigned address) {
  sockaddr_in internet{};
  internet.sin_family = AF_INET;
  internet.sin_addr.s_addr = htonl(address);
  sockaddr result;
  std::memcpy(&result, &internet, sizeof result);
  return result;
}

void bring_up(int socket, const char* name) {
  ifreq settings{};
  std::strcpy(settings.ifr_name, name);
  configure(socket, SIOCGIFFLAGS, settings, name);
  settings.ifr_flags |= IFF_UP | IFF_RUNNING;
  configure(socket, SIOCSIFFLAGS, settings, name);
}

// A message to rtnetlink that is built attribute by attribute.
struct RouteRequest {
  nlmsghdr header{NLMSG_LENGTH(sizeof(rtmsg)), RTM_NEWROUTE, NLM_F_REQUEST | NLM_F_CREATE | NLM_F_REPLACE | NLM_F_ACK, 1, 0};
  rtmsg route{};
  char attributes[256]{};

  rtattr* add(unsigned short type, const void* data, size_t size) {
    auto* attribute = reinterpret_cast<rtattr*>(reinterpret_cast<char*>(this) + NLMSG_ALIGN(header.nlmsg_len));
    attribute->rta_type = type;
    attribute->rta_len = RTA_LENGTH(size);
    if (size) std::memcpy(RTA_DATA(attribute), data, size);
    header.nlmsg_len = NLMSG_ALIGN(header.nlmsg_len) + RTA_ALIGN(attribute->rta_len);
    return attribute;
  }
};

// Sets the congestion control of all connections to other hosts. The route may choose any, while the namespace's own setting
// takes only the algorithms that the machine allows to everybody.
void set_congestion_control(int interface_index, const std::string& name) {
  RouteRequest request;
  request.route.rtm_family = AF_INET;
  request.route.rtm_dst_len = 16;
  request.route.rtm_table = RT_TABLE_MAIN;
  request.route.rtm_protocol = RTPROT_KERNEL;
  request.route.rtm_scope = RT_SCOPE_LINK;
  request.route.rtm_type = RTN_UNICAST;
  const unsigned network = htonl(address_of_host_0 & 0xffff0000u);
  request.add(RTA_DST, &network, sizeof network);
  request.add(RTA_OIF, &interface_index, sizeof interface_index);
  rtattr* metrics = request.add(RTA_METRICS, nullptr, 0);
  rtattr* algorithm = request.add(RTAX_CC_ALGO, name.c_str(), name.size() + 1);
  metrics->rta_len = RTA_LENGTH(0) + RTA_ALIGN(algorithm->rta_len);
  const int netlink = socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, NETLINK_ROUTE);
  struct {
    nlmsghdr header;
    nlmsgerr error;
    char rest[512];
  } answer{};
  if (netlink < 0 || send(netlink, &request, request.header.nlmsg_len, 0) < 0 || recv(netlink, &answer, sizeof answer, 0) < 0)
    fail("rtnetlink");
  close(netlink);
  errno = -answer.error.error;
  if (errno) fail("use the congestion control " + name);
}

// Enters the namespace of a host, configures its network, and returns the file of its interface.
int make_interface(const std::string& process, unsigned address, bool offload, const std::string& congestion_control) {
  int space = open(("/proc/" + process + "/ns/net").c_str(), O_RDONLY | O_CLOEXEC);
  if (space < 0 || setns(space, CLONE_NEWNET) < 0) fail("enter the namespace of process " + process);
  close(space);
  int device = open("/dev/net/tun", O_RDWR | O_NONBLOCK | O_CLOEXEC);
  if (device < 0) fail("/dev/net/tun");
  ifreq settings{};
  std::strcpy(settings.ifr_name, interface_name);
  settings.ifr_flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR;
  configure(device, TUNSETIFF, settings, "make a TUN device");
  // The kernel then hands over up to 64 KB at once, which costs about as much as a single packet.
  if (ioctl(device, TUNSETOFFLOAD, offload ? TUN_F_CSUM | TUN_F_TSO4 : TUN_F_CSUM) < 0) fail("TUNSETOFFLOAD");
  std::ofstream("/proc/sys/net/ipv6/conf/eth0/disable_ipv6") << 1;  // Gloo might use it
  int control = socket(AF_INET, SOCK_DGRAM | SOCK_CLOEXEC, 0);
  if (control < 0) fail("socket");
  settings.ifr_addr = as_address(address);
  configure(control, SIOCSIFADDR, settings, "set the address");
  settings.ifr_netmask = as_address(0xffff0000u);
  configure(control, SIOCSIFNETMASK, settings, "set the netmask");
  settings.ifr_mtu = mtu;
  configure(control, SIOCSIFMTU, settings, "set the MTU");
  settings.ifr_qlen = 10000;
  // Only root outside of a user namespace may lengthen the queue. Otherwise it keeps its default of 500 packets.
  if (ioctl(control, SIOCSIFTXQLEN, &settings) < 0 && errno != EPERM) fail("set the queue length");
  bring_up(control, "lo");
  bring_up(control, interface_name);
  configure(control, SIOCGIFINDEX, settings, "get the index");
  set_congestion_control(settings.ifr_ifindex, congestion_control);
  close(control);
  return device;
}

// Whether a packet of IPv4 is a segment of TCP without data.
bool is_acknowledgement(const char* ip) {
  const int header = 4 * (ip[0] & 0xf), size = static_cast<uint8_t>(ip[2]) << 8 | static_cast<uint8_t>(ip[3]);
  return ip[9] == IPPROTO_TCP && size == header + 4 * (static_cast<uint8_t>(ip[header + 12]) >> 4);
}

struct Packet {
  std::vector<char> data;  // with the header of virtio
  double bits = 0;         // on the link, with the headers of all segments
  int receiver = 0;
  bool overtakes = false;   // it doesn't wait in queues
  bool has_passed = false;  // the receiver's link
};

struct Event {
  double time;
  unsigned long number;  // packets with equal times keep their order
  std::shared_ptr<Packet> packet;
  bool operator<(const Event& other) const { return std::pair(time, number) > std::pair(other.time, other.number); }
};

// One direction of a host's link.
class Link {
 public:
  Link(double rate, double delay)
      : rate_(rate), longest_wait_(std::max({shortest_queue * 8 / rate, shortest_queue_seconds, 2 * delay})) {}
  double seconds(double bits) const { return bits / rate_; }
  // Takes the time at which the first bit of a packet arrives, and returns the time at which the last one has passed. If the
  // queue is full, the packet is lost and the result is negative.
  //
  // Acknowledgements overtake all other packets, as with fq_codel, the default of most Linux hosts. Otherwise data in one
  // direction would slow down data in the other.
  double pass(double time, double bits, bool overtakes) {
    if (overtakes) return time + seconds(bits);
    if (free_at_ - time > longest_wait_) return -1;
    return free_at_ = std::max(free_at_, time) + seconds(bits);
  }

 private:
  double rate_, longest_wait_, free_at_ = 0;
};

class Switch {
 public:
  Switch(std::vector<int> devices, double rate, double delay, double loss)
      : devices_(std::move(devices)),
        delay_(delay),
        loss_(loss),
        senders_(devices_.size(), Link(rate, delay)),
        receivers_(senders_),
        random_(std::random_device{}()) {}

  [[noreturn]] void run() {
    std::vector<pollfd> files;
    for (int device : devices_) files.push_back({device, POLLIN, 0});
    files.push_back({STDIN_FILENO, POLLIN, 0});
    for (;;) {
      if (files.back().revents && !read_rate()) files.back() = {-1, 0, 0};
      for (size_t host = 0; host < devices_.size(); ++host) read_packets(host);
      handle_events();
      const double wait = events_.empty() ? 1.0 : std::max(0.0, events_.top().time - now());
      const timespec timeout{static_cast<time_t>(wait), static_cast<long>((wait - static_cast<long>(wait)) * 1e9)};
      ppoll(files.data(), files.size(), &timeout, nullptr);
    }
  }

 private:
  bool read_rate() {
    double rate;
    if (std::scanf("%lf", &rate) != 1) return false;
    senders_ = receivers_ = std::vector<Link>(devices_.size(), Link(rate, delay_));
    return true;
  }

  void read_packets(size_t host) {
    for (int count = 0; count < 64; ++count) {  // then the other hosts have their turn
      const ssize_t size = read(devices_[host], buffer_.data(), buffer_.size());
      if (size < static_cast<ssize_t>(sizeof(OffloadHeader) + 20)) return;
      const char* ip = buffer_.data() + sizeof(OffloadHeader);
      unsigned destination;
      std::memcpy(&destination, ip + 16, sizeof destination);
      const unsigned receiver = ntohl(destination) - address_of_host_0;
      if ((ip[0] & 0xf0) != 0x40 || receiver >= devices_.size()) continue;
      if (loss_ > 0 && uniform_(random_) < loss_) continue;
      OffloadHeader header;
      std::memcpy(&header, buffer_.data(), sizeof header);
      const int segments = header.gso_size ? (size + header.gso_size - 1) / header.gso_size : 1;
      const double bits = 8.0 * (size - sizeof header + (segments - 1) * ip_and_tcp_header);
      const bool overtakes = is_acknowledgement(ip);
      const double time = senders_[host].pass(now(), bits, overtakes);
      if (time < 0) continue;
      auto packet = std::make_shared<Packet>();
      packet->data.assign(buffer_.data(), buffer_.data() + size);
      packet->bits = bits;
      packet->receiver = static_cast<int>(receiver);
      packet->overtakes = overtakes;
      events_.push({time + delay_, count_++, std::move(packet)});
    }
  }

  void handle_events() {
    while (!events_.empty() && events_.top().time <= now()) {
      const Event event = events_.top();
      events_.pop();
      Packet& packet = *event.packet;
      Link& link = receivers_[packet.receiver];
      double time = event.time;
      if (!packet.has_passed) time = link.pass(time - link.seconds(packet.bits), packet.bits, packet.overtakes);
      packet.has_passed = true;
      if (time > event.time)
        events_.push({time, count_++, event.packet});
      else if (time >= 0 && write(devices_[packet.receiver], packet.data.data(), packet.data.size()) < 0 && errno == EBADFD)
        fail("write to a host");  // the host has ended; other errors lose the packet
    }
  }

  const std::vector<int> devices_;
  const double delay_, loss_;
  std::vector<Link> senders_, receivers_;
  std::priority_queue<Event> events_;
  unsigned long count_ = 0;
  std::mt19937_64 random_;
  std::uniform_real_distribution<double> uniform_;
  std::vector<char> buffer_ = std::vector<char>(largest_packet);
};

}  // namespace

int main(int count, char** arguments) {
  if (count < 6) {
    std::fputs("usage: switch BITS_PER_SECOND DELAY_SECONDS LOSS CONGESTION_CONTROL PID...\n", stderr);
    return 2;
  }
  const double rate = std::atof(arguments[1]), delay = std::atof(arguments[2]), loss = std::atof(arguments[3]);
  std::vector<int> devices;
  for (int host = 0; host + 5 < count; ++host)
    devices.push_back(make_interface(arguments[host + 5], address_of_host_0 + host, loss == 0, arguments[4]));
  prctl(PR_SET_TIMERSLACK, 1);
  setpriority(PRIO_PROCESS, 0, -20);  // packets must not wait for the workers' computation; fails for ordinary users
  std::puts("ready");
  std::fflush(stdout);
  Switch(std::move(devices), rate, delay, loss).run();
}
