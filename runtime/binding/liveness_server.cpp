// Answers the other workers when they ask whether this worker is alive (relaxc/comm/failure_detector.py). The thread never
// takes the GIL, so the worker answers even during a long call that holds the GIL.
#include <sys/socket.h>
#include <unistd.h>

#include <atomic>
#include <cerrno>
#include <chrono>
#include <memory>
#include <string>
#include <thread>

#include "binding/binding.h"

namespace relaxc {
namespace {

int64_t clock_ms() {
  return std::chrono::duration_cast<std::chrono::milliseconds>(std::chrono::steady_clock::now().time_since_epoch())
      .count();
}

struct LivenessServer {
  std::atomic<int64_t> iteration{0}, last_event_ms{clock_ms()}, last_wait_ms{0};

  // Answers each connection with the name, the iteration, and the milliseconds since record_event() and record_wait().
  void serve(int listener, const std::string& name) const {
    for (;;) {
      const int connection = accept4(listener, nullptr, nullptr, SOCK_CLOEXEC | SOCK_NONBLOCK);
      if (connection < 0) {
        if (errno == EBADF || errno == ENOTSOCK || errno == EINVAL) return;  // the socket was closed
        std::this_thread::sleep_for(std::chrono::milliseconds(100));         // for example too many open files
        continue;
      }
      std::string answer = name;
      for (int64_t number : {iteration.load(), clock_ms() - last_event_ms, clock_ms() - last_wait_ms})
        answer += " " + std::to_string(number);
      send(connection, answer.data(), answer.size(), MSG_NOSIGNAL);
      close(connection);
    }
  }
};

}  // namespace

void define_liveness_server(pybind11::module_& module) {
  auto start = [](int listener, const std::string& name) {
    auto server = std::make_shared<LivenessServer>();
    std::thread([=] { server->serve(listener, name); }).detach();  // it answers until the process ends
    return server;
  };
  auto record_event = [](LivenessServer& server, int64_t iteration) {
    server.iteration = iteration;
    server.last_event_ms = clock_ms();
  };
  pybind11::class_<LivenessServer, std::shared_ptr<LivenessServer>>(module, "LivenessServer")
      .def(pybind11::init(start), pybind11::arg("listener"), pybind11::arg("name"))
      .def("record_event", record_event, pybind11::arg("iteration"))
      .def("record_wait", [](LivenessServer& server) { server.last_wait_ms = clock_ms(); });
}

}  // namespace relaxc
