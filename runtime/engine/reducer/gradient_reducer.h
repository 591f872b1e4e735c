// Starts the gradient exchange while backward() runs, like the Reducer of PyTorch's DistributedDataParallel.
//
// Python creates the schedule, the buffers and the residuals. The reducer has an autograd hook on each parameter. When
// all gradients of a bucket are ready, the reducer tells the exchange queue, whose thread sends the bucket. At the end
// of backward() the reducer waits for the means over the workers (the results), and writes them to .grad.
//
// Delays. Each bucket counts rounds. A round ends when the bucket's optimizer steps, and Python then calls advance().
// With a delay of 2, the backward pass of round 5 starts exchange 5, and writes the result of exchange 3 (the due
// result) to .grad. relaxc/training/runner/passes.py refuses a second backward pass in a round.
//
// Program buckets. The spec's program, which Python runs, may have exchanges of its own. The reducer only reports when
// the gradients of their buckets are ready, so that Python can start these exchanges during backward().
#pragma once
#include <ATen/core/Tensor.h>

#include <deque>
#include <exception>
#include <functional>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "engine/exchange_queue.h"
#include "engine/failure_callbacks.h"
#include "engine/reducer/gradient_work.h"
#include "engine/reducer/host_mean.h"
#include "kernels/gradient_source.h"

namespace relaxc {

// The exchange of one backward pass, and the GradScaler's loss scale in that pass. `work` is null without an exchange.
struct ScaledWork {
  std::shared_ptr<GradientWork> work = nullptr;
  double scale = 0;
};

// Parameters whose gradients are exchanged together.
struct Bucket {
  std::vector<int> parameters;
  bool encoded = false;          // whether the bucket has a codec; otherwise it is all-reduced
  int delay = 0;                 // in rounds
  // Buffers that hold the gradients of all parameters, one buffer for each round that can be in flight. Empty if the
  // kernels read and write .grad directly.
  std::vector<at::Tensor> flat;
  // Set if a delayed result stays encoded until it is due. A buffer in `flat` then has memory only while it holds a
  // result that was loaded from a checkpoint.
  std::shared_ptr<EncodedBucket> kernels = nullptr;
  uint64_t round = 0;  // the number of the current round
  // exchanges[age] began `age` rounds ago. The last exchange has the due result.
  std::deque<ScaledWork> exchanges = {};
};

class GradientReducer : public std::enable_shared_from_this<GradientReducer> {
 public:
  // A schedule lists the pieces of all buckets. Its last piece tells all workers which parameters had a gradient. The
  // schedules differ only in their buffers, so that rounds in flight don't overwrite each other. Round r of a bucket
  // uses schedule r % size().
  using Schedules = std::vector<std::shared_ptr<const ExchangeSchedule>>;
  GradientReducer(std::shared_ptr<ExchangeQueue> queue, Schedules schedules, Worker worker);

  // Add all parameters, and then the buckets, before attach().
  void add_parameter(std::shared_ptr<GradientSource> source, std::string name);
  void add_bucket(Bucket bucket, const std::vector<Residual>& residuals);  // one residual for each parameter
  void add_program_bucket(const std::vector<int>& parameters);
  void attach();  // installs the hooks
  void detach();

  std::unique_ptr<HostMean> host_mean;  // null unless the processes of this host act as one worker
  // False in no_sync(), where gradients only accumulate.
  bool enabled = true;
  // Returns the GradScaler's loss scale. Called at the first gradient of a backward pass. Empty without a GradScaler.
  std::function<double()> loss_scale;
  // While `watches` is true, on_accumulate(parameter) is called before autograd adds a gradient to .grad, but only
  // until the reducer has started the exchange of the pass.
  bool watches = false;
  std::function<void(int)> on_accumulate;
  // Called at the end of each backward outside of no_sync(), after the results were written to .grad. May be empty.
  std::function<void()> on_backward;
  // Called during backward with the argument n as soon as the first n program buckets have all their gradients.
  // Returns whether Python has started the exchange of a bucket. May be empty.
  std::function<bool(size_t)> on_program_buckets;
  FailureCallbacks callbacks;
  // raise_error(code, message, help) throws the exception that the user sees.
  std::function<void(const std::string&, const std::string&, const std::string&)> raise_error;
  // Called with the iteration if an exception ends backward after a bucket was sent, so the exchange can't complete.
  std::function<void(uint64_t)> on_backward_exception;
  // Called with an exception of the reducer or its callbacks. Returns whether backward goes on without it.
  std::function<bool(const std::exception_ptr&)> on_error;
  // Set when Python has given up the plan. The hooks stay, but do nothing, so `.grad` keeps this worker's gradients.
  bool is_given_up = false;

  uint64_t iterations() const { return iterations_; }  // counts the backward passes outside of no_sync()
  // The loss scale that gradients and residuals are multiplied by.
  double scale() const { return scale_; }
  // Autograd drops a parameter's hook if the parameter gets another dtype or storage after attach(). Returns the name
  // of the first such parameter, or "" if there is none.
  std::string first_lost_hook() const;
  // The parameters that got no result in the last backward pass, for example in the first rounds of a delay. The
  // optimizer must not update them.
  std::vector<int> pending_parameters() const { return pending_parameters_; }
  // For each parameter, whether it had a gradient on this worker in the last backward pass.
  std::vector<bool> used_parameters() const { return used_parameters_; }
  void drain();  // waits until nothing is in flight

  // The next two functions take the number of a bucket that has a delay.
  void advance(int bucket);  // ends the bucket's round, unless no backward pass has run in the round
  // Waits for the exchange of `age` rounds ago, and returns the means of the parameters that any worker has used.
  Targets results(int bucket, size_t age);

  // Describes the delayed exchanges for a checkpoint, after waiting for them. Returns a tensor for each earlier round,
  // newest first. The tensor has the loss scale of each parameter's result, or 0 for a parameter without a result.
  std::vector<at::Tensor> in_flight();
  // Restores the state that in_flight() has described. The caller must first write the result from `age` rounds ago to
  // the flat buffers of round `iterations` - `age`.
  void restore(uint64_t iterations, const std::vector<at::Tensor>& in_flight);

 private:
  struct Parameter {
    std::shared_ptr<GradientSource> source;
    std::string name;
    int bucket = -1;                     // -1 if the reducer does not exchange the gradient
    int64_t offset = 0;                  // the parameter's first element in the flat buffers
    std::vector<at::Tensor> views = {};  // the parameter's part of each flat buffer of its bucket
    int program_bucket = -1;             // -1 if no program waits for the gradient
  };
  struct Backward;
  // The progress of the program buckets in one backward.
  struct ProgramBuckets {
    std::vector<size_t> pending;  // for each program bucket, the number of gradients that are not ready
    size_t reported = 0;          // the last argument of on_program_buckets
    bool sent = false;            // whether Python may have started an exchange
  };

  bool has_buckets() const { return !buckets_.empty(); }
  const at::Tensor& bucket_view(int parameter, const Work& work) const;

  // During backward.
  void run_hook(const std::function<void()>& hook);
  void autograd_hook(int parameter);
  void add_gradient(int parameter);
  void collect_gradients(bool wait);
  void report_to_programs(int bucket);
  bool run_unless_void(const std::function<void()>& part);
  void start_backward(int first);
  void rescale_residuals();
  void prepare_shared_buckets(int first);
  void make_views(int parameter);
  void copy_to_bucket(int parameter);
  void send_bucket(int bucket);
  void check_gradient(const Parameter& parameter, const at::Tensor& grad) const;

  // At the end of backward.
  void queue_callback(std::shared_ptr<Backward> backward);
  void end_of_backward(const std::shared_ptr<Backward>& backward);
  void backward_failed();
  void add_remaining_gradients();
  void mark_unused(int parameter);
  void finalize_backward();
  void finalize_bucket(int bucket, const ScaledWork& due);
  static void copy_to_grad(GradientSource& source, const at::Tensor& result);
  void finalize_delayed(int parameter, const ScaledWork& due, const at::Tensor& result);
  void finalize_encoded(int bucket, const ScaledWork& due);
  Targets views_of(int bucket, const Work& work) const;
  std::shared_ptr<GradientWork> make_work(size_t age);
  void hide_gradients(const Bucket& bucket);
  void wait_complete(const Work& work, int bucket);
  void wait_finished(const Work& work);
  void wait_launched();

  void raise_second_gradient(const Parameter& parameter) const;
  void raise_unfinished_backward() const;
  void raise_compiled_autograd() const;

  std::shared_ptr<ExchangeQueue> queue_;
  const Worker worker_;
  std::vector<Bucket> buckets_;
  const Schedules schedules_;
  // The schedules that make_work() has combined. A key has the index into `schedules_` for each bucket.
  std::map<std::vector<size_t>, std::shared_ptr<const ExchangeSchedule>> mixed_schedules_;
  const std::shared_ptr<std::vector<Residual>> residuals_ = std::make_shared<std::vector<Residual>>();
  std::vector<Parameter> parameters_;
  std::vector<size_t> program_bucket_sizes_;
  ProgramBuckets programs_;
  uint64_t iterations_ = 0;
  double scale_ = 1;
  std::shared_ptr<GradientWork> current_;  // the exchange of the running backward pass
  std::weak_ptr<Backward> backward_;       // expired unless a backward pass is running
  std::deque<int> uncollected_;  // parameters whose hook has run, and whose gradient is still on its way to the host
  bool shares_buckets_ = false;  // whether `.grad` may become a view of its bucket in this backward
  size_t longest_delay_ = 0;
  std::vector<int> pending_parameters_;
  std::vector<bool> used_parameters_;
  bool backward_unfinished_ = false;  // an exception has ended a backward pass after gradients were sent
};

}  // namespace relaxc
