#include "engine/reducer/gradient_reducer.h"

#include <ATen/ATen.h>
#include <ATen/ScalarOps.h>
#include <torch/csrc/autograd/engine.h>

#include <algorithm>
#include <utility>

#include "engine/reducer/autograd_source.h"
#include "kernels/on_demand.h"

namespace relaxc {

// Detects that an exception has ended a backward pass. The callback for the end of the pass owns this object. After an
// exception, autograd destroys the callback without running it, so the destructor finds `finished` still false.
struct GradientReducer::Backward {
  explicit Backward(std::weak_ptr<GradientReducer> reducer) : reducer(std::move(reducer)) {}
  ~Backward() {
    if (finished) return;
    if (auto alive = reducer.lock()) alive->backward_failed();
  }
  std::weak_ptr<GradientReducer> reducer;
  bool finished = false;
};

GradientReducer::GradientReducer(std::shared_ptr<ExchangeQueue> queue, Schedules schedules, Worker worker)
    : queue_(std::move(queue)), worker_(worker), schedules_(std::move(schedules)) {}

void GradientReducer::add_parameter(std::shared_ptr<GradientSource> source, std::string name) {
  parameters_.push_back({std::move(source), std::move(name)});
  residuals_->emplace_back();
}

void GradientReducer::add_bucket(Bucket bucket, const std::vector<Residual>& residuals) {
  longest_delay_ = std::max<size_t>(longest_delay_, bucket.delay);
  bucket.exchanges.resize(bucket.delay + 1);
  if (bucket.kernels) bucket.kernels->number = static_cast<int>(buckets_.size());
  int64_t offset = 0;
  for (size_t i = 0; i < bucket.parameters.size(); ++i) {
    Parameter& parameter = parameters_.at(bucket.parameters[i]);
    parameter.bucket = static_cast<int>(buckets_.size());
    parameter.offset = offset;
    offset += parameter.source->local().numel();
    Residual& residual = (*residuals_)[bucket.parameters[i]] = residuals.at(i);
    residual.encoded = bucket.kernels;
    residual.options = parameter.source->local().options();
    if (bucket.kernels) bucket.kernels->elements[bucket.parameters[i]] = parameter.source->local().numel();
  }
  buckets_.push_back(std::move(bucket));
}

void GradientReducer::add_program_bucket(const std::vector<int>& parameters) {
  for (int p : parameters) parameters_.at(p).program_bucket = static_cast<int>(program_bucket_sizes_.size());
  program_bucket_sizes_.push_back(parameters.size());
}

void GradientReducer::attach() {
  std::weak_ptr<GradientReducer> self = shared_from_this();
  for (size_t i = 0; i < parameters_.size(); ++i) {
    make_views(static_cast<int>(i));
    const auto before = [self, i] {
      auto reducer = self.lock();
      if (reducer && reducer->watches && reducer->backward_.expired())
        reducer->run_hook([&] { reducer->on_accumulate(static_cast<int>(i)); });
    };
    const auto on_ready = [self, i] {
      if (auto reducer = self.lock()) reducer->run_hook([&] { reducer->autograd_hook(static_cast<int>(i)); });
    };
    const auto on_compiled = [self] {
      if (auto reducer = self.lock()) reducer->raise_compiled_autograd();
    };
    parameters_[i].source->connect({before, on_ready, on_compiled});
  }
}

void GradientReducer::make_views(int index) {
  Parameter& parameter = parameters_[index];
  parameter.views.clear();
  if (parameter.bucket < 0 || buckets_[parameter.bucket].kernels) return;
  const at::Tensor& weight = parameter.source->local();
  for (const at::Tensor& flat : buckets_[parameter.bucket].flat)
    parameter.views.push_back(flat.as_strided(weight.sizes(), weight.strides(), parameter.offset));
}

void GradientReducer::detach() {
  for (Parameter& parameter : parameters_) parameter.source->disconnect();
}

std::string GradientReducer::first_lost_hook() const {
  for (const Parameter& parameter : parameters_)
    if (!parameter.source->connected()) return parameter.name;
  return "";
}

const at::Tensor& GradientReducer::bucket_view(int parameter, const Work& work) const {
  const auto& views = parameters_[parameter].views;
  return views[work.round(parameters_[parameter].bucket) % views.size()];
}

// Creates the exchange that began `age` rounds ago. The buckets of two optimizers may be in different rounds, so each
// bucket takes its pieces from the schedule of its own round.
std::shared_ptr<GradientWork> GradientReducer::make_work(size_t age) {
  std::vector<uint64_t> rounds;
  std::vector<size_t> versions(buckets_.size() + 1);
  for (const Bucket& bucket : buckets_) rounds.push_back(bucket.round - age);
  for (size_t b = 0; b < rounds.size(); ++b) versions[b] = rounds[b] % schedules_.size();
  auto& schedule = mixed_schedules_[versions];
  if (!schedule) {
    ExchangeSchedule mixed = *schedules_.front();
    for (size_t i = 0; i < mixed.pieces.size(); ++i)
      mixed.pieces[i] = schedules_[versions[mixed.pieces[i].bucket]]->pieces.at(i);
    schedule = std::make_shared<const ExchangeSchedule>(std::move(mixed));
  }
  return std::make_shared<GradientWork>(schedule, iterations_ - age, std::move(rounds), residuals_, worker_.rank);
}

// --- during backward

void GradientReducer::run_hook(const std::function<void()>& hook) {
  if (is_given_up) return;
  try {
    hook();
  } catch (const std::exception&) {
    if (!on_error || !on_error(std::current_exception())) throw;
  }
}

void GradientReducer::autograd_hook(int index) {
  if (!enabled) return;
  if (backward_unfinished_) raise_unfinished_backward();
  if (backward_.expired() && !run_unless_void([&] { start_backward(index); })) return;
  if (!host_mean) return add_gradient(index);
  const Parameter& parameter = parameters_[index];
  check_gradient(parameter, parameter.source->parameter().grad());
  if (!host_mean->add(index, [this](int p) { add_gradient(p); })) raise_second_gradient(parameter);
}

void GradientReducer::add_gradient(int index) {
  GradientWork& work = *current_;
  Parameter& parameter = parameters_[index];
  if (parameter.bucket < 0) {
    check_gradient(parameter, parameter.source->grad());
    const bool is_second = std::exchange(work.gradient_ready[index], 1);
    if (parameter.program_bucket < 0) return;
    if (!is_second)
      report_to_programs(parameter.program_bucket);
    else if (programs_.sent && static_cast<size_t>(parameter.program_bucket) < programs_.reported)
      raise_second_gradient(parameter);
    return;
  }
  if (work.gradient_ready[index]) raise_second_gradient(parameter);
  work.gradient_ready[index] = 1;
  parameter.source->fetch_grad();
  uncollected_.push_back(index);
  collect_gradients(/*wait=*/false);
}

// Adds the available gradients to their buckets, and sends each bucket that becomes complete. With offload, a gradient
// is available only after its copy from the GPU to the host has finished. Hooks don't wait for that copy, so that the
// GPU keeps computing. A later hook collects the gradient, or the end of backward does with `wait`.
void GradientReducer::collect_gradients(bool wait) {
  while (!uncollected_.empty() && parameters_[uncollected_.front()].source->grad_has_arrived(wait)) {
    const int index = uncollected_.front(), bucket = parameters_[index].bucket;
    uncollected_.pop_front();
    copy_to_bucket(index);
    if (--current_->pending[bucket] > 0) continue;
    send_bucket(bucket);
    wait_launched();
  }
}

// Counts one ready gradient of a program bucket. If bucket 1 is complete before bucket 0, it is reported only together
// with bucket 0, so that all workers start their exchanges in the same order.
void GradientReducer::report_to_programs(int bucket) {
  --programs_.pending[bucket];
  const size_t before = programs_.reported;
  while (programs_.reported < programs_.pending.size() && programs_.pending[programs_.reported] == 0)
    ++programs_.reported;
  if (programs_.reported == before || !on_program_buckets) return;
  const bool sent_before = std::exchange(programs_.sent, true);  // if the call throws, it may have sent a bucket
  programs_.sent = on_program_buckets(programs_.reported) || sent_before;
}

// Runs `part`, and returns whether it has completed. In a fault-tolerant run, `part` throws if the step has become
// void, for example because a worker was lost. Only that exception is dropped. The iteration is then
// skipped: nothing more is exchanged, and backward() returns as usual. The next iteration uses a new reducer.
bool GradientReducer::run_unless_void(const std::function<void()>& part) {
  try {
    part();
    return true;
  } catch (const std::exception&) {
    if (!callbacks.is_void()) throw;
    enabled = false;
    return false;
  }
}

void GradientReducer::start_backward(int first) {
  if (auto failure = queue_->failure()) {
    current_.reset();
    callbacks.raise(*failure);
  }
  rescale_residuals();
  for (Bucket& bucket : buckets_) {
    const ScaledWork replaced = std::exchange(bucket.exchanges.front(), {});
    if (replaced.work && bucket.delay > 0) wait_finished(*replaced.work);  // it uses the same buffers
  }
  current_ = make_work(/*age=*/0);
  for (size_t b = 0; b < buckets_.size(); ++b)
    current_->pending[b] = static_cast<int>(buckets_[b].parameters.size());
  programs_ = {program_bucket_sizes_};
  uncollected_.clear();
  if (host_mean) host_mean->begin(iterations_);
  auto backward = std::make_shared<Backward>(weak_from_this());
  backward_ = backward;
  if (has_buckets()) queue_->push(current_);
  queue_callback(std::move(backward));
  prepare_shared_buckets(first);
}

// Gives the residuals the current loss scale, since they are added to gradients. Scaling by a power of two is exact.
void GradientReducer::rescale_residuals() {
  if (!loss_scale) return;
  double scale = loss_scale();
  if (scale == scale_ || scale == 0) return;  // a diverged run reaches 0, and a later call would divide by it
  drain();
  at::NoGradGuard no_grad;
  for (Residual& residual : *residuals_)
    for (at::Tensor* tensor : {&residual.worker, &residual.owner})
      if (tensor->defined()) tensor->mul_(scale / scale_);
  scale_ = scale;
}

// Prepares for gradient_as_bucket_view, with which `.grad` becomes a view of the bucket's flat buffer to save a copy.
// - If any `.grad` existed before this pass, as after zero_grad(set_to_none=False), no views are made. `first` is the
//   parameter whose hook has started this pass, so its `.grad` always exists.
// - If the script still holds a view from an earlier pass, the bucket gets new memory, and the view keeps its values.
void GradientReducer::prepare_shared_buckets(int first) {
  at::NoGradGuard no_grad;
  shares_buckets_ = true;
  for (size_t i = 0; i < parameters_.size(); ++i)
    if (static_cast<int>(i) != first && parameters_[i].source->parameter().grad().defined()) shares_buckets_ = false;
  for (Bucket& bucket : buckets_) {
    if (bucket.flat.size() != 1 || !parameters_[bucket.parameters.front()].source->grad_as_bucket_view()) continue;
    at::Tensor& flat = bucket.flat.front();
    if (flat.storage().use_count() <= 1 + bucket.parameters.size()) continue;
    flat.set_(at::empty_like(flat));  // all users of the bucket share this tensor
    for (int p : bucket.parameters) make_views(p);
  }
}

void GradientReducer::copy_to_bucket(int index) {
  Parameter& parameter = parameters_[index];
  const Bucket& bucket = buckets_[parameter.bucket];
  const at::Tensor& weight = parameter.source->local();
  at::NoGradGuard no_grad;
  at::Tensor grad = parameter.source->grad();
  check_gradient(parameter, grad);
  // After backward(create_graph=True) the gradient belongs to the user's graph, so the result must not overwrite it.
  if (grad.requires_grad()) {
    grad = at::empty_like(weight).detach().copy_(grad.detach());
    parameter.source->set_grad(grad);
  }
  at::Tensor& exchanged = current_->gradients[index];
  if (bucket.encoded && (bucket.delay == 0 || bucket.kernels)) {
    exchanged = same_layout(grad, weight) ? grad : at::empty_like(weight).copy_(grad);
    return;
  }
  exchanged = bucket_view(index, *current_);
  if (bucket.encoded)
    exchanged.copy_(grad.detach());
  else
    at::mul_out(exchanged, grad.detach(), at::native::wrapped_scalar_tensor(1.0 / worker_.workers));
  if (shares_buckets_ && bucket.delay == 0 && parameter.source->grad_as_bucket_view())
    parameter.source->set_grad(exchanged.detach());
}

void GradientReducer::check_gradient(const Parameter& parameter, const at::Tensor& grad) const {
  if (!grad.defined())
    raise_error("RX0475",
                "the gradient of parameter " + parameter.name +
                    " is None before it is exchanged: a hook of backward() has used it up, as an optimizer that steps "
                    "in a hook does",
                "call optimizer.step() after backward(), with one optimizer for all layers");
  if (grad.layout() != at::kStrided)
    raise_error("RX0406", "parameter " + parameter.name + " has a sparse gradient",
                "use sparse=False in its embedding");
  if (grad.scalar_type() != parameter.source->local().scalar_type())
    raise_error("RX0407", "the gradient of parameter " + parameter.name + " has another dtype than the parameter",
                "keep gradients in the dtype of their parameter");
}

// --- at the end of backward

void GradientReducer::queue_callback(std::shared_ptr<Backward> backward) {
  torch::autograd::Engine::get_default_engine().queue_callback([backward = std::move(backward)] {
    if (auto reducer = backward->reducer.lock()) reducer->run_hook([&] { reducer->end_of_backward(backward); });
  });
}

// Reentrant activation checkpointing runs an inner backward pass within a node of the outer pass, and the callback runs
// at the end of the inner pass. A hook on the node then queues the callback again, for the end of the outer pass.
void GradientReducer::end_of_backward(const std::shared_ptr<Backward>& backward) {
  if (auto node = torch::autograd::get_current_node()) {
    auto held = std::make_shared<std::shared_ptr<Backward>>(backward);
    std::weak_ptr<GradientReducer> self = weak_from_this();
    node->add_post_hook(post_hook([self, held] {
      auto reducer = self.lock();
      if (reducer && *held) reducer->queue_callback(std::exchange(*held, nullptr));
    }));
    return;
  }
  add_remaining_gradients();  // if this throws, the backward has failed
  backward->finished = true;
  backward_.reset();
  finalize_backward();
}

void GradientReducer::backward_failed() {
  auto work = std::exchange(current_, nullptr);
  if (!work || is_given_up) return;
  const bool gradients_sent = has_buckets() && (!queue_->cancel(work) || work->has_encoded);
  const bool host_has_sent = host_mean && host_mean->has_sent();
  if (!(gradients_sent || programs_.sent || host_has_sent) || queue_->failure()) return;
  backward_unfinished_ = true;
  try {
    on_backward_exception(work->iteration);  // tells the other workers, which would wait until their timeout
  } catch (const std::exception&) {
    // A destructor must not throw, and the user needs to see the exception that has ended backward.
  }
}

// Handles the parameters whose hook has not run in this pass. A .grad from an earlier micro-batch is exchanged. Without
// a .grad the parameter is unused: this worker sends zeros, and its residual does not change. A frozen parameter is
// always unused, even if zero_grad(set_to_none=False) has left zeros in its .grad.
void GradientReducer::add_remaining_gradients() {
  at::NoGradGuard no_grad;
  if (host_mean) host_mean->finish([this](int p) { add_gradient(p); });
  collect_gradients(/*wait=*/true);
  GradientWork& work = *current_;
  auto* used = work.used_parameters.mutable_data_ptr<uint8_t>();
  for (size_t i = 0; i < parameters_.size(); ++i) {
    GradientSource& source = *parameters_[i].source;
    if (!work.gradient_ready[i]) {
      source.fetch_grad();
      source.grad_has_arrived(/*wait=*/true);
    }
    used[i] = work.gradient_ready[i] || (source.parameter().requires_grad() && source.grad().defined());
    if (work.gradient_ready[i] || parameters_[i].bucket < 0) continue;
    if (used[i])
      copy_to_bucket(static_cast<int>(i));
    else
      mark_unused(static_cast<int>(i));
  }
  used_parameters_.assign(used, used + parameters_.size());
}

void GradientReducer::mark_unused(int index) {
  Parameter& parameter = parameters_[index];
  at::NoGradGuard no_grad;
  current_->unused[index] = 1;
  at::Tensor& gradient = current_->gradients[index];
  const bool has_view = !parameter.views.empty();
  gradient = has_view ? bucket_view(index, *current_) : at::empty_like(parameter.source->local()).detach();
  gradient.zero_();
}

void GradientReducer::finalize_backward() {
  at::NoGradGuard no_grad;
  for (Bucket& bucket : buckets_) bucket.exchanges.front() = {current_, scale_};
  for (size_t b = 0; b < buckets_.size(); ++b)
    if (current_->pending[b] > 0) send_bucket(static_cast<int>(b));
  if (has_buckets()) queue_->mark_ready(*current_, current_->usage_bucket());
  ++iterations_;
  pending_parameters_.clear();
  const bool complete = run_unless_void([&] {
    wait_launched();
    for (int b = 0; b < current_->usage_bucket(); ++b) {
      if (const ScaledWork& due = buckets_[b].exchanges.back(); due.work)
        finalize_bucket(b, due);
      else
        hide_gradients(buckets_[b]);
    }
    // The flags of the used parameters arrive after the last bucket, so wait for them only if it has no delay.
    if (has_buckets() && buckets_.back().delay == 0) wait_complete(*current_, current_->usage_bucket());
  });
  if (!complete)
    for (const Bucket& bucket : buckets_) hide_gradients(bucket);
  for (Bucket& bucket : buckets_)
    if (bucket.delay == 0) bucket.exchanges.front() = {};
  current_.reset();
  if (on_backward) on_backward();
}

void GradientReducer::finalize_bucket(int bucket, const ScaledWork& due) {
  if (buckets_[bucket].kernels) return finalize_encoded(bucket, due);
  wait_complete(*due.work, bucket);
  // The flags of the used parameters arrive last. Only a delayed bucket, or a bucket with a parameter that this worker
  // has not used, needs the flags. Other buckets are copied while later buckets are still in flight.
  const auto& members = buckets_[bucket].parameters;
  if (buckets_[bucket].delay > 0 ||
      std::any_of(members.begin(), members.end(), [&](int p) { return due.work->unused[p]; }))
    wait_complete(*due.work, due.work->usage_bucket());
  for (int p : members) {
    if (buckets_[bucket].delay > 0)
      finalize_delayed(p, due, bucket_view(p, *due.work));
    else if (!due.work->unused[p] || due.work->used_parameters.const_data_ptr<uint8_t>()[p])
      copy_to_grad(*parameters_[p].source, due.work->gradients[p]);
    parameters_[p].source->store_grad();
    if (buckets_[bucket].delay == 0) due.work->gradients[p].reset();  // so that zero_grad() frees the tensor
  }
}

// Writes the result to the user's `.grad`. No copy is needed if both share their memory.
void GradientReducer::copy_to_grad(GradientSource& source, const at::Tensor& result) {
  at::Tensor grad = source.grad();
  if (!grad.defined())
    source.set_grad(result.clone());
  else if (grad.data_ptr() != result.data_ptr())
    grad.copy_(result);
}

void GradientReducer::finalize_delayed(int index, const ScaledWork& due, const at::Tensor& result) {
  GradientSource& source = *parameters_[index].source;
  if (!due.work->used_parameters.const_data_ptr<uint8_t>()[index]) {
    if (at::Tensor grad = source.grad(); grad.defined()) grad.zero_();
    pending_parameters_.push_back(index);
    return;
  }
  copy_to_grad(source, result);
  if (due.scale != scale_) source.grad().mul_(scale_ / due.scale);
}

// Zeroes the gradients of a bucket without a result, and lists its parameters as pending, so that the optimizer does
// not apply this worker's own gradients. This happens in the first rounds of a delay, and in a skipped iteration.
void GradientReducer::hide_gradients(const Bucket& bucket) {
  for (int p : bucket.parameters) {
    GradientSource& source = *parameters_[p].source;
    source.grad_has_arrived(/*wait=*/true);  // a result may be on its way to the device
    if (at::Tensor grad = source.grad(); grad.defined()) grad.zero_();
    source.store_grad();
    pending_parameters_.push_back(p);
  }
}

void GradientReducer::wait_complete(const Work& work, int bucket) {
  const double seconds = callbacks.wait(*queue_, [&](int ms) { return queue_->wait_complete(work, bucket, ms); });
  queue_->counters.exposed_ns += static_cast<uint64_t>(1e9 * seconds);
  queue_->stream_wait_complete(work, bucket);
}

void GradientReducer::wait_finished(const Work& work) {
  const double seconds = callbacks.wait(*queue_, [&](int ms) { return queue_->wait_finished(work, ms); });
  queue_->counters.exposed_ns += static_cast<uint64_t>(1e9 * seconds);
  queue_->stream_wait_finished(work);
}

void GradientReducer::wait_launched() {
  callbacks.wait(*queue_, [&](int ms) { return queue_->wait_launched(ms); });
}

void GradientReducer::drain() {
  if (backward_unfinished_) raise_unfinished_backward();
  callbacks.wait(*queue_, [&](int ms) { return queue_->wait_idle(ms); });
  queue_->stream_wait_idle();
}

void GradientReducer::raise_second_gradient(const Parameter& parameter) const {
  raise_error("RX0611",
              "parameter " + parameter.name +
                  " received two gradients in one backward. Reentrant activation checkpointing does this to a module "
                  "that is used twice",
              "checkpoint with use_reentrant=False");
}

void GradientReducer::raise_unfinished_backward() const {
  raise_error("RX0612",
              "an exception ended backward after some gradients had been sent, so this worker is no longer in the "
              "same state as the others",
              "restart the run from a checkpoint");
}

void GradientReducer::raise_compiled_autograd() const {
  raise_error("RX0610", "compiled autograd does not run relaxc's gradient hooks",
              "turn it off (torch._dynamo.config.compiled_autograd = False) or detach the plan");
}

// --- the rounds of delayed buckets

void GradientReducer::advance(int number) {
  Bucket& bucket = buckets_.at(number);
  if (!bucket.exchanges.front().work) return;
  bucket.exchanges.pop_back();
  bucket.exchanges.emplace_front();
  ++bucket.round;
  // This buffer has memory only if it held a result from a checkpoint, which has now been applied.
  if (bucket.kernels) release_memory(bucket.flat[bucket.round % bucket.flat.size()]);
}

Targets GradientReducer::results(int number, size_t age) {
  const Bucket& bucket = buckets_.at(number);
  const auto work = bucket.exchanges.at(age).work;
  if (!work) return {};
  wait_finished(*work);
  Targets means;
  for (const auto& [p, mean] :
       bucket.kernels && !work->is_restored ? work->decode(*bucket.kernels) : views_of(number, *work)) {
    const at::Tensor& weight = parameters_[p].source->local();
    if (work->used_parameters.const_data_ptr<uint8_t>()[p])
      means[p] = mean.as_strided(weight.sizes(), weight.strides());
  }
  return means;
}

std::vector<at::Tensor> GradientReducer::in_flight() {
  drain();
  std::vector<at::Tensor> result;
  for (size_t age = 1; age <= std::min<uint64_t>(longest_delay_, iterations_); ++age) {
    double* scales =
        result.emplace_back(at::zeros({static_cast<int64_t>(parameters_.size())}, at::kDouble)).data_ptr<double>();
    for (const Bucket& bucket : buckets_) {
      if (age >= bucket.exchanges.size() || !bucket.exchanges[age].work) continue;
      const auto& [work, scale] = bucket.exchanges[age];
      for (int p : bucket.parameters) scales[p] = work->used_parameters.const_data_ptr<uint8_t>()[p] ? scale : 0;
    }
  }
  return result;
}

void GradientReducer::restore(uint64_t iterations, const std::vector<at::Tensor>& in_flight) {
  drain();
  iterations_ = iterations;
  for (Bucket& bucket : buckets_) {
    bucket.round = iterations;
    bucket.exchanges.assign(bucket.delay + 1, {});
  }
  for (size_t age = 1; age <= in_flight.size(); ++age) {
    const at::Tensor scales = in_flight[age - 1].to(at::kCPU, at::kDouble).contiguous();
    auto work = make_work(age);
    work->finished = work->is_restored = true;
    std::fill(work->complete.begin(), work->complete.end(), 1);
    work->used_parameters = scales.ne(0).to(at::kByte);
    for (Bucket& bucket : buckets_) {
      double scale = 0;
      for (int p : bucket.parameters) scale = std::max(scale, scales.const_data_ptr<double>()[p]);
      if (age < bucket.exchanges.size() && scale != 0) bucket.exchanges[age] = {work, scale};
    }
  }
}

}  // namespace relaxc
