// The Python module: the parts of an exchange schedule, the engine that runs it, and the gradient reducer.
#include <torch/csrc/utils/pybind.h>
#include <pybind11/functional.h>
#include <pybind11/stl.h>

#include <chrono>
#include <map>
#include <memory>
#include <optional>
#include <stdexcept>
#include <string>
#include <tuple>
#include <vector>

#include "binding/binding.h"
#include "binding/offloaded_source.h"
#include "binding/python.h"
#include "binding/sharded_source.h"
#include "engine/engine.h"
#include "engine/exchange_queue.h"
#include "engine/reducer/autograd_source.h"
#include "engine/reducer/gradient_reducer.h"
#include "kernels/device_call.h"
#include "kernels/library.h"
#include "transport/channel.h"

namespace py = pybind11;

namespace relaxc {
namespace {

template <typename Value>
Value look_up(const std::map<std::string, Value>& values, const std::string& name, const char* what) {
  auto value = values.find(name);
  if (value == values.end()) throw std::invalid_argument(std::string(what) + " " + name + " is unknown");
  return value->second;
}

Operand::Source source_of(const std::string& name) {
  using Source = Operand::Source;
  static const std::map<std::string, Source> sources{
      {"buffer", Source::buffer}, {"weight", Source::weight},     {"gradient", Source::gradient},
      {"value", Source::value},   {"residual", Source::residual}};
  return look_up(sources, name, "operand source");
}

bool is_of_parameter(Operand::Source source) {
  return source == Operand::Source::weight || source == Operand::Source::gradient;
}

Operand make_operand(const std::string& name, const std::optional<at::Tensor>& tensor, int64_t first) {
  const Operand::Source source = source_of(name);
  if (is_of_parameter(source)) throw std::invalid_argument("an operand " + name + " needs a GradientSource");
  if (source != Operand::Source::value && !tensor)
    throw std::invalid_argument("an operand " + name + " needs a tensor");
  return {source, tensor.value_or(at::Tensor()), first};
}

Operand make_parameter_operand(const std::string& name, std::shared_ptr<GradientSource> parameter, bool written) {
  const Operand::Source source = source_of(name);
  if (!is_of_parameter(source)) throw std::invalid_argument("an operand " + name + " has no GradientSource");
  const size_t bytes = parameter->local().nbytes();
  return {source, {}, 0, written, std::move(parameter), bytes};
}

Kind kind_of(const std::string& name) {
  static const std::map<std::string, Kind> kinds{{"run", Kind::run},
                                                 {"send", Kind::send},
                                                 {"receive", Kind::receive},
                                                 {"to_host", Kind::to_host},
                                                 {"to_device", Kind::to_device},
                                                 {"read_sum", Kind::read_sum},
                                                 {"add", Kind::add},
                                                 {"write_sum", Kind::write_sum},
                                                 {"check", Kind::check},
                                                 {"resend", Kind::resend},
                                                 {"receive_resent", Kind::receive_resent},
                                                 {"set_decode_references", Kind::set_decode_references}};
  return look_up(kinds, name, "action");
}

Action make_action(const std::string& name, std::shared_ptr<Call> call, int buffer, int peer, int tag,
                   std::vector<int> checks, int64_t block, std::shared_ptr<DecodeReferences> references,
                   std::vector<int> inputs) {
  const Kind kind = kind_of(name);
  const bool needs_call =
      kind == Kind::run || kind == Kind::check || kind == Kind::resend || kind == Kind::set_decode_references;
  if (needs_call != (call != nullptr))
    throw std::invalid_argument("an action " + name + (needs_call ? " needs a call" : " has no call"));
  if ((kind == Kind::set_decode_references) != (references != nullptr))
    throw std::invalid_argument("`references` belongs to the action set_decode_references");
  return {kind, std::move(call), buffer, peer, tag, std::move(checks), block, std::move(references), std::move(inputs)};
}

// The kernels of a plan on a GPU. Null if the plan runs on the CPU.
using Device = std::shared_ptr<DeviceLibrary>;

c10::Device device_of(const Device& library) { return library ? library->device() : c10::Device(c10::DeviceType::CPU); }

using Calls = std::vector<std::shared_ptr<Call>>;
using Weights = std::optional<std::vector<double>>;

void run_calls(const Calls& calls, uint64_t iteration, std::vector<double> scalars, Weights weights) {
  const Arguments arguments{iteration, std::move(scalars), std::move(weights).value_or(std::vector<double>()),
                            nullptr, {}};
  for (const auto& call : calls) call->run(arguments);
}

// An engine with its exchange thread, and the kernels of the plan.
class PyEngine {
 public:
  PyEngine(const Channel& channel, int rank, int workers, uint64_t seed, const std::optional<std::string>& library,
           const py::object& callbacks, bool tolerates_failures, const Device& device)
      : worker_{rank, workers, seed}, device_library_(device) {
    auto transport = make_transport(workers > 1 ? channel : Channel{}, device_of(device));
    queue_ = std::make_shared<ExchangeQueue>(std::move(transport), device_of(device));
    queue_->workers = static_cast<uint64_t>(workers);
    queue_->window = channel.window;
    if (library) library_ = std::make_shared<Library>(*library);
    engine = std::make_unique<Engine>(queue_, tolerates_failures);
    engine->callbacks = failure_callbacks(callbacks);
  }

  ~PyEngine() {
    if (queue_->is_forked()) {
      // Leaks the queue: in a forked process, its condition variables would wait for ever for the missing thread.
      new std::shared_ptr<ExchangeQueue>(queue_);
      new std::shared_ptr<const Library>(library_);
    }
    engine.reset();
    // The destructor of a process group joins threads that may need the GIL.
    py::gil_scoped_release release;
    queue_->stop();
    queue_.reset();
  }

  // Binds a kernel to its tensors. With an empty symbol, the call only makes `output` a view of its operand's weights.
  std::shared_ptr<Call> call(const std::string& symbol, const std::string& label, std::vector<Segment> segments,
                             std::vector<at::Tensor> inputs, const std::optional<at::Tensor>& output,
                             uint64_t encoding_id, bool owner, std::shared_ptr<DecodeReferences> references,
                             int self_input) const {
    if (!library_ && !device_library_) throw std::invalid_argument("a plan without a library has no kernels to call");
    if (symbol.empty() && (segments.size() != 1 || segments[0].operands.size() != 1 || !output))
      throw std::invalid_argument("a call without a kernel needs one segment with one operand, and an output");
    const bool on_device = device_library_ != nullptr;
    relaxrt_kernel kernel = symbol.empty() || on_device ? nullptr : library_->kernel(symbol);
    auto device_kernel =
        symbol.empty() || !on_device ? nullptr : std::make_shared<const DeviceKernel>(device_library_, symbol);
    return std::make_shared<Call>(Call{worker_, library_, kernel, std::move(device_kernel), label, std::move(segments),
                                       std::move(inputs), output.value_or(at::Tensor()), encoding_id,
                                       std::move(references), self_input, owner});
  }

  void run(const Calls& calls, uint64_t iteration, std::vector<double> scalars, Weights weights) {
    queue_->run_timed([&] { run_calls(calls, iteration, std::move(scalars), std::move(weights)); });
  }

  // The keys are the same as in AttachedPlan.stats().
  py::dict counters() const {
    py::dict result;
    const Counters& counters = queue_->counters;
    result["bytes_sent"] = counters.bytes_sent.load();
    result["exchange_seconds"] = static_cast<double>(counters.exchange_ns.load()) * 1e-9;
    result["kernel_seconds"] = static_cast<double>(counters.kernel_ns.load()) * 1e-9;
    result["exposed_seconds"] = static_cast<double>(counters.exposed_ns.load()) * 1e-9;
    result["exchanges"] = counters.exchanges.load();
    result["resent_blocks"] = counters.failed_blocks.load();
    return result;
  }

  const std::shared_ptr<ExchangeQueue>& queue() const { return queue_; }
  Worker worker() const { return worker_; }

  std::unique_ptr<Engine> engine;

 private:
  const Worker worker_;
  const Device device_library_;
  std::shared_ptr<const Library> library_;
  std::shared_ptr<ExchangeQueue> queue_;
};

class PyGradientReducer {
 public:
  PyGradientReducer(const PyEngine& engine, const std::vector<std::shared_ptr<PersistentExchange>>& exchanges) {
    GradientReducer::Schedules schedules;
    for (const auto& exchange : exchanges) schedules.push_back(exchange->schedule);
    reducer = std::make_shared<GradientReducer>(engine.queue(), std::move(schedules), engine.worker());
  }

  ~PyGradientReducer() { reducer->detach(); }

  void add_bucket(const std::vector<int>& parameters, bool encoded, int delay, const std::vector<at::Tensor>& flat,
                  const std::vector<std::tuple<at::Tensor, at::Tensor, int64_t>>& residuals,
                  const std::vector<Calls>& encodes, const std::vector<Calls>& decodes) {
    std::vector<Residual> views;
    for (const auto& [worker, owner, owner_first] : residuals) views.push_back({worker, owner, owner_first});
    auto kernels = encodes.empty() ? nullptr : std::make_shared<EncodedBucket>(EncodedBucket{encodes, decodes});
    reducer->add_bucket(Bucket{parameters, encoded, delay, flat, std::move(kernels)}, views);
  }

  void set_host_mean(const PyEngine& engine, std::vector<std::shared_ptr<GradientSource>> sources,
                     const std::vector<std::pair<std::vector<int>, double>>& factors) {
    std::vector<HostMean::Bucket> buckets;
    for (const auto& [parameters, factor] : factors) buckets.push_back({parameters, factor});
    reducer->host_mean =
        std::make_unique<HostMean>(*engine.engine, engine.queue()->device(), std::move(sources), std::move(buckets));
  }

  void set_host_callbacks(const py::function& may_overlap, const py::function& before_sending) {
    reducer->host_mean->may_overlap = [may_overlap] {
      bool overlaps = false;
      with_gil([&] { overlaps = py::bool_(may_overlap()); });
      return overlaps;
    };
    reducer->host_mean->before_sending = [before_sending] { with_gil([&] { before_sending(); }); };
  }

  // `callbacks` is a ReducerCallbacks (relaxc/build/native.pyi).
  void start(const py::object& callbacks) {
    py::function raise_error = callbacks.attr("raise_error"), on_exception = callbacks.attr("on_backward_exception");
    reducer->raise_error = [raise_error](const std::string& code, const std::string& message, const std::string& help) {
      with_gil([&] { raise_error(code, message, help); });
    };
    reducer->on_backward_exception = [on_exception](uint64_t iteration) { with_gil([&] { on_exception(iteration); }); };
    reducer->callbacks = failure_callbacks(callbacks);
    reducer->attach();
  }

  void set_on_accumulate(const py::function& call) {
    reducer->on_accumulate = [call](int parameter) { with_gil([&] { call(parameter); }); };
  }

  void set_on_error(const py::function& call) {
    reducer->on_error = [call](const std::exception_ptr& error) {
      bool goes_on = false;
      with_gil([&] {
        torch::translate_exception_to_python(error);
        const py::error_already_set translated;
        goes_on = call(translated.value()).cast<bool>();
      });
      return goes_on;
    };
  }

  void set_on_backward(const std::optional<py::function>& call) {
    reducer->on_backward = nullptr;
    if (call) reducer->on_backward = [call = *call] { with_gil([&] { call(); }); };
  }

  void set_on_program_buckets(const std::optional<py::function>& call) {
    reducer->on_program_buckets = nullptr;
    if (!call) return;
    reducer->on_program_buckets = [call = *call](size_t ready) {
      bool sent = false;
      with_gil([&] { sent = py::bool_(call(ready)); });
      return sent;
    };
  }

  void set_loss_scale(const py::function& loss_scale) {
    reducer->loss_scale = [loss_scale] {
      double scale = 1;
      with_gil([&] { scale = loss_scale().cast<double>(); });
      return scale;
    };
  }

  std::shared_ptr<GradientReducer> reducer;
};

void define_channel(py::module_& module) {
  py::class_<Channel>(module, "Channel")
      .def(py::init([](Group group, Group device_group, double timeout,
                       std::vector<c10::intrusive_ptr<c10d::ProcessGroup>> more_groups, uint64_t window) {
             Channel channel{std::move(group), std::nullopt, std::move(more_groups), window};
             const std::chrono::milliseconds ms(static_cast<int64_t>(timeout * 1e3));
             if (device_group) channel.device_group = DeviceGroup{std::move(*device_group), ms};
             return channel;
           }),
           py::arg("group") = py::none(), py::arg("device_group") = py::none(), py::arg("timeout") = 0.0,
           py::arg("more_groups") = std::vector<c10::intrusive_ptr<c10d::ProcessGroup>>(), py::arg("window") = 0);
}

void define_sources(py::module_& module) {
  py::class_<GradientSource, std::shared_ptr<GradientSource>>(module, "GradientSource")
      .def_property_readonly("parameter", &GradientSource::parameter)
      .def_property_readonly("local", &GradientSource::local)
      .def_property(
          "grad",
          [](const GradientSource& source) {
            at::Tensor grad = source.grad();
            return grad.defined() ? std::optional(std::move(grad)) : std::nullopt;
          },
          [](GradientSource& source, std::optional<at::Tensor> grad) {
            source.set_grad(std::move(grad).value_or(at::Tensor()));
          })
      .def_property_readonly("shape", [](const GradientSource& source) { return source.shape().vec(); })
      .def_property_readonly("offset", &GradientSource::offset);
  py::class_<AutogradSource, GradientSource, std::shared_ptr<AutogradSource>>(module, "AutogradSource")
      .def(py::init<at::Tensor, bool>(), py::arg("parameter"), py::arg("grad_as_bucket_view") = false);
  py::class_<ShardedSource, GradientSource, std::shared_ptr<ShardedSource>>(module, "ShardedSource")
      .def(py::init<py::object>());
  py::class_<OffloadedSource, GradientSource, std::shared_ptr<OffloadedSource>>(module, "OffloadedSource")
      .def(py::init<std::shared_ptr<GradientSource>, at::Tensor, py::object>());
}

void define_schedule(py::module_& module) {
  py::class_<Operand>(module, "Operand")
      .def(py::init(&make_operand), py::arg("source"), py::arg("tensor") = py::none(), py::arg("first") = 0)
      .def(py::init(&make_parameter_operand), py::arg("source"), py::arg("parameter"), py::arg("written") = false);
  py::class_<Segment>(module, "Segment")
      .def(py::init([](int parameter, int64_t first, int64_t elements, std::vector<Operand> operands, int64_t offset) {
             return Segment{parameter, first, elements, std::move(operands), offset};
           }),
           py::arg("parameter"), py::arg("first"), py::arg("elements"), py::arg("operands"), py::arg("offset") = 0);
  py::class_<DecodeReferences, std::shared_ptr<DecodeReferences>>(module, "DecodeReferences").def(py::init<>());
  py::class_<Call, std::shared_ptr<Call>>(module, "Call")
      .def(
          "measure_with",
          [](Call& call, std::shared_ptr<Call> other, at::Tensor last_iteration, int64_t interval) {
            call.measurement = Measurement{std::move(other), std::move(last_iteration), interval};
          },
          py::arg("call"), py::arg("last_iteration"), py::arg("interval"))
      .def(
          "run",
          [](const std::shared_ptr<Call>& call, uint64_t iteration, std::vector<double> scalars, Weights weights) {
            run_calls({call}, iteration, std::move(scalars), std::move(weights));
          },
          py::arg("iteration"), py::arg("scalars"), py::arg("weights") = py::none(),
          py::call_guard<py::gil_scoped_release>());
  py::class_<Action>(module, "Action")
      .def(py::init(&make_action), py::arg("kind"), py::arg("call") = py::none(), py::arg("buffer") = -1,
           py::arg("peer") = -1, py::arg("tag") = 0, py::arg("checks") = std::vector<int>(), py::arg("block") = 0,
           py::arg("references") = nullptr, py::arg("inputs") = std::vector<int>());
  py::class_<Piece>(module, "Piece")
      .def(py::init([](int bucket, std::vector<at::Tensor> buffers, std::vector<Phase> phases,
                       std::vector<at::Tensor> sums, bool zero_copy, const std::optional<at::Tensor>& transient,
                       decltype(Piece::staging) staging, uint64_t bytes) {
             return Piece{bucket, std::move(buffers), std::move(phases), std::move(sums), zero_copy,
                          transient.value_or(at::Tensor()), std::move(staging), bytes};
           }),
           py::arg("bucket"), py::arg("buffers") = std::vector<at::Tensor>(), py::arg("phases") = std::vector<Phase>(),
           py::arg("sums") = std::vector<at::Tensor>(), py::arg("zero_copy") = false, py::arg("transient") = py::none(),
           py::arg("staging") = decltype(Piece::staging)(), py::arg("bytes") = 0);
  py::class_<PersistentExchange, std::shared_ptr<PersistentExchange>>(module, "PersistentExchange");
}

void define_gradient_reducer(py::module_& module) {
  using Self = PyGradientReducer;
  using InFlight = std::vector<at::Tensor>;
  using NoGil = py::call_guard<py::gil_scoped_release>;
  py::class_<Self>(module, "GradientReducer")
      .def(py::init<const PyEngine&, const std::vector<std::shared_ptr<PersistentExchange>>&>(), py::arg("engine"),
           py::arg("exchanges"), py::keep_alive<1, 2>())
      .def("add_parameter", [](Self& self, std::shared_ptr<GradientSource> source,
                               const std::string& name) { self.reducer->add_parameter(std::move(source), name); })
      .def("add_bucket", &Self::add_bucket)
      .def("add_program_bucket",
           [](Self& self, const std::vector<int>& parameters) { self.reducer->add_program_bucket(parameters); })
      .def("set_host_mean", &Self::set_host_mean, py::keep_alive<1, 2>())
      .def("set_host_callbacks", &Self::set_host_callbacks)
      .def("start", &Self::start)
      .def("stop", [](Self& self) { self.reducer->detach(); })
      .def("drain", [](Self& self) { self.reducer->drain(); }, NoGil())
      .def("in_flight", [](Self& self) { return self.reducer->in_flight(); }, NoGil())
      .def("restore",
           [](Self& self, uint64_t iterations, const InFlight& in_flight) {
             self.reducer->restore(iterations, in_flight);
           }, NoGil())
      .def("advance", [](Self& self, int bucket) { self.reducer->advance(bucket); })
      .def("results", [](Self& self, int bucket, size_t age) { return self.reducer->results(bucket, age); }, NoGil())
      .def("watch", [](Self& self, bool watches) { self.reducer->watches = watches; })
      .def("set_on_accumulate", &Self::set_on_accumulate)
      .def("set_loss_scale", &Self::set_loss_scale)
      .def("set_on_error", &Self::set_on_error)
      .def("give_up", [](Self& self) { self.reducer->is_given_up = true; })
      .def("set_on_backward", &Self::set_on_backward)
      .def("set_on_program_buckets", &Self::set_on_program_buckets)
      .def("first_lost_hook", [](const Self& self) { return self.reducer->first_lost_hook(); })
      .def("pending_parameters", [](const Self& self) { return self.reducer->pending_parameters(); })
      .def("used_parameters", [](const Self& self) { return self.reducer->used_parameters(); })
      .def_property_readonly("scale", [](const Self& self) { return self.reducer->scale(); })
      .def_property_readonly("iterations", [](const Self& self) { return self.reducer->iterations(); })
      .def_property(
          "enabled", [](const Self& self) { return self.reducer->enabled; },
          [](Self& self, bool enabled) { self.reducer->enabled = enabled; });
}

void define_engine(py::module_& module) {
  using Self = PyEngine;
  using Exchange = PersistentExchange;
  using NoGil = py::call_guard<py::gil_scoped_release>;
  py::class_<Self>(module, "Engine")
      .def(py::init<const Channel&, int, int, uint64_t, const std::optional<std::string>&, const py::object&, bool,
                    const Device&>(),
           py::arg("channel"), py::arg("rank"), py::arg("workers"), py::arg("seed"), py::arg("library"),
           py::arg("callbacks"), py::arg("tolerates_failures") = false, py::arg("device") = py::none())
      .def("call", &Self::call, py::arg("symbol"), py::arg("label"), py::arg("segments"),
           py::arg("inputs") = std::vector<at::Tensor>(), py::arg("output") = py::none(), py::arg("encoding_id") = 0,
           py::arg("owner") = false, py::arg("references") = nullptr, py::arg("self_input") = -1)
      .def("set_hosts",
           [](Self& self, std::vector<int> leaders, std::vector<int> local, int rank) {
             self.engine->hosts =
                 std::make_shared<const Hosts>(Hosts{std::move(leaders), std::move(local), self.worker().rank, rank});
           })
      .def("stop", [](Self& self) { self.queue()->stop(); }, NoGil())
      .def("run", &Self::run, py::arg("calls"), py::arg("iteration"), py::arg("scalars"),
           py::arg("weights") = py::none(), NoGil())
      .def("make_exchange",
           [](const Self& self, std::vector<Piece> pieces) { return self.engine->make_exchange(std::move(pieces)); })
      .def(
          "start",
          [](Self& self, Exchange& exchange, uint64_t iteration, Weights weights, bool deferred,
             std::optional<uint64_t> tag) {
            self.engine->start(exchange, iteration, std::move(weights).value_or(std::vector<double>()), deferred, tag);
          },
          py::arg("exchange"), py::arg("iteration"), py::arg("weights") = py::none(), py::arg("deferred") = false,
          py::arg("tag") = py::none(), NoGil())
      .def("mark_ready",
           [](Self& self, Exchange& exchange, int bucket) { self.engine->mark_ready(exchange, bucket); }, NoGil())
      .def(
          "wait", [](Self& self, const Exchange& exchange, int bucket) { self.engine->wait(exchange, bucket); },
          py::arg("exchange"), py::arg("bucket") = -1, NoGil())
      .def("wait_reusable", [](Self& self, const Exchange& exchange) { self.engine->wait_reusable(exchange); }, NoGil())
      .def("is_done", [](const Self& self, const Exchange& exchange) { return self.engine->is_done(exchange); })
      .def("failure",
           [](const Self& self, const Exchange& exchange) {
             auto failure = self.engine->failure(exchange);
             return failure ? std::make_optional(std::make_tuple(failure->bucket, failure->peer, failure->what))
                            : std::nullopt;
           })
      .def("abort", [](Self& self, const Exchange& exchange) { self.engine->abort(exchange); }, NoGil())
      .def("drain", [](Self& self) { self.engine->drain(); }, NoGil())
      .def("counters", &Self::counters);
}

}  // namespace

PYBIND11_MODULE(relaxc_runtime, module) {
  module.doc() = "relaxc's runtime: runs the kernels and exchanges of a plan over c10d process groups";
  define_channel(module);
  define_sources(module);
  define_schedule(module);
  define_devices(module);
  define_liveness_server(module);
  define_engine(module);
  define_gradient_reducer(module);
}

}  // namespace relaxc
