// Triggers the gradient exchange while backward() runs, like the Reducer of c10d.
//
// The exchange, its buffers and its residuals are made in Python, as for any other transfer. Hooks collect the gradients,
// and tell the exchange queue when a bucket is ready. At the end of backward() the reducer waits for the results and writes them
// to .grad. With a delay of d it writes the results of the exchange that was started d rounds ago. A round of a bucket ends
// with advance(), in the step of its optimizer. A further pass in the same round replaces the exchange of the earlier pass, and
// gets the same due result. relaxc/runtime/loop/passes.py prepares .grad for such a pass.
//
// The reducer also reports when the gradients of a program's buckets are ready, so that Python can start their exchange.
#pragma once
#include <ATen/core/Tensor.h>

#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "engine/exchange_queue.h"
#include "engine/failure_callbacks.h"
#include "engine/gradient_work.h"
#include "kernels/gradient_source.h"

namespace relaxc {

// An exchange of a bucket, and the loss scale of its gradients. `work` is null if there is no exchange.
struct ScaledWork {
  std::shared_ptr<GradientWork> work = nullptr;
  double scale = 0;
};

// Parameters whose gradients are exchanged together.
struct Bucket {
  std::vector<int> parameters;
  bool encoded = false;
  int delay = 0;                 // rounds
  std::vector<at::Tensor> flat;  // a buffer for each round that can be in flight; none if messages are made from .grad
  // Set if the result stays encoded until it is due. `flat` then has memory only for the results in a checkpoint.
  std::shared_ptr<EncodedBucket> kernels = nullptr;
  uint64_t round = 0;
  std::deque<ScaledWork> exchanges = {};  // by age in rounds: this round's exchange is the first, and the due one is the last
};

class GradientReducer : public std::enable_shared_from_this<GradientReducer> {
 public:
  // A schedule has the pieces of all buckets, and as its last piece the exchange of the flags of used parameters. The rounds of
  // a bucket use the schedules in turn. The schedules differ only in the version of their messages.
  using Schedules = std::vector<std::shared_ptr<const ExchangeSchedule>>;
  GradientReducer(std::shared_ptr<ExchangeQueue> queue, Schedules schedules, Worker worker);

  // Add all parameters, and then the buckets, before attach().
  void add_parameter(std::shared_ptr<GradientSource> source, std::string name);
  void add_bucket(Bucket bucket, const std::vector<Residual>& residuals);  // a residual for each parameter of the bucket
  void add_program_bucket(const std::vector<int>& parameters);
  void attach();  // installs the hooks
  void detach();

  // False in no_sync(), where gradients only accumulate.
  bool enabled = true;
  // Returns the current loss scale of the GradScaler. Called at the first gradient of a backward. Empty without a GradScaler.
  std::function<double()> loss_scale;
  // While `watches` is true, on_accumulate(parameter) is called before a gradient is added to .grad, unless the pass has begun
  // to exchange.
  bool watches = false;
  std::function<void(int)> on_accumulate;
  // Called at the end of each backward outside of no_sync(), after the results were written to .grad. May be empty.
  std::function<void()> on_backward;
  // Called during backward with n, as soon as the first n buckets of programs have all their gradients.
  // Returns whether it has sent a bucket. May be empty.
  std::function<bool(size_t)> on_program_buckets;
  FailureCallbacks callbacks;
  // raise_error(code, message, help) throws the exception that the user sees.
  std::function<void(const std::string&, const std::string&, const std::string&)> raise_error;
  // Called with the iteration if an exception ended backward after gradients were sent, so that the exchange can't complete.
  std::function<void(uint64_t)> on_backward_exception;

  uint64_t iterations() const { return iterations_; }  // the backward passes with an exchange
  // The loss scale that gradients and residuals are multiplied by.
  double scale() const { return scale_; }
  // The name of the first parameter whose hook was lost because its dtype or storage changed after attach(), or "".
  std::string first_lost_hook() const;
  // Parameters without a result in the last iteration. The optimizer must not update them.
  std::vector<int> pending_parameters() const { return pending_parameters_; }
  // By parameter, whether it had a gradient on this worker in the last iteration.
  std::vector<bool> used_parameters() const { return used_parameters_; }
  void drain();  // waits until nothing is in flight

  // These functions take a delayed bucket.
  void advance(int bucket);  // ends the round, if it has an exchange
  void discard_due(int bucket) { buckets_.at(bucket).exchanges.back() = {}; }
  // Waits for the exchange of `age` rounds ago, and returns the means of the parameters for which any worker had a gradient.
  Targets results(int bucket, size_t age);

  // For the exchanges of earlier rounds, newest first: by parameter the loss scale of its result, or 0 if it has none.
  std::vector<at::Tensor> in_flight();
  // The results of age a are in the flat buffers of round `iterations` - a.
  void restore(uint64_t iterations, const std::vector<at::Tensor>& in_flight);

 private:
  struct Parameter {
    std::shared_ptr<GradientSource> source;
    std::string name;
    int bucket = -1;                     // -1 if the gradient is not exchanged
    int64_t offset = 0;                  // in the flat buffers
    std::vector<at::Tensor> views = {};  // of the flat buffers of its bucket
    int program_bucket = -1;             // -1 if no program waits for the gradient
  };
  struct Backward;
  // The progress of the program buckets in one backward.
  struct ProgramBuckets {
    std::vector<size_t> pending;  // gradients, by bucket
    size_t reported = 0;
    bool sent = false;
  };

  bool has_buckets() const { return !buckets_.empty(); }
  const at::Tensor& bucket_view(int parameter, const Work& work) const;

  // During backward.
  void autograd_hook(int parameter);
  void collect_gradients(bool wait);
  void report_to_programs(int bucket);
  bool run_in_view(const std::function<void()>& part);
  void start_backward(int first);
  void rescale_residuals();
  void prepare_shared_buckets(int first);
  void make_views(int parameter);
  void copy_to_bucket(int parameter);
  void send_bucket(int bucket);
  void check_gradient(const Parameter& parameter, const at::Tensor& grad) const;

  // At its end.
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
  std::map<std::vector<size_t>, std::shared_ptr<const ExchangeSchedule>> mixed_schedules_;  // by the version of each bucket
  const std::shared_ptr<std::vector<Residual>> residuals_ = std::make_shared<std::vector<Residual>>();
  std::vector<Parameter> parameters_;
  std::vector<size_t> program_bucket_sizes_;
  ProgramBuckets programs_;
  uint64_t iterations_ = 0;
  double scale_ = 1;
  std::shared_ptr<GradientWork> current_;  // of the backward that runs
  std::weak_ptr<Backward> backward_;
  std::deque<int> uncollected_;  // parameters whose hook has run, and whose gradient is still on its way to the host
  bool shares_buckets_ = false;  // whether `.grad` may become a view of its bucket in this backward
  size_t longest_delay_ = 0;
  std::vector<int> pending_parameters_;
  std::vector<bool> used_parameters_;
  bool backward_unfinished_ = false;
};

}  // namespace relaxc
