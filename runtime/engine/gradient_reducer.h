// Exchanges gradients while backward() runs, like the Reducer of c10d.
//
// Hooks copy each gradient to its bucket as soon as autograd has computed it. When all gradients of a bucket are ready, the
// exchange thread sends it. At the end of backward() the reducer waits for the results and writes them to .grad. With a delay
// of d iterations it writes the results of the exchange that was started d iterations ago.
#pragma once
#include <ATen/core/Tensor.h>

#include <deque>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "engine/exchange_queue.h"
#include "engine/failure_callbacks.h"
#include "engine/gradient_work.h"
#include "kernels/gradient_source.h"

namespace relaxc {

// Parameters whose gradients are exchanged together. The last bucket has no parameters: it exchanges which were used.
struct Bucket {
  std::vector<int> parameters;
  bool encoded = false;
  int delay = 0;                 // iterations
  std::vector<at::Tensor> flat;  // a buffer for each iteration that can be in flight; none if messages are made from .grad
};

class GradientReducer : public std::enable_shared_from_this<GradientReducer> {
 public:
  GradientReducer(std::shared_ptr<ExchangeQueue> queue, Worker worker);

  // Add everything before attach(). `bucket` is -1 if the gradient is not exchanged, and `offset` is the position of the
  // parameter in the flat buffers.
  void add_parameter(std::shared_ptr<GradientSource> source, std::string name, int bucket, int64_t offset, Residual residual);
  void add_bucket(Bucket bucket);
  void add_piece(Piece piece);
  void attach();  // installs the hooks, and starts the exchange thread if there are buckets
  void detach();

  // False in no_sync(), where gradients only accumulate.
  bool enabled = true;
  // Returns the current loss scale of the GradScaler. Called at the first gradient of a backward. Empty without a GradScaler.
  std::function<double()> loss_scale;
  // Called at the end of each backward outside of no_sync(), after the results were written to .grad. May be empty.
  std::function<void()> on_backward;
  FailureCallbacks callbacks;
  // raise_error(code, message, help) throws the exception that the user sees.
  std::function<void(const std::string&, const std::string&, const std::string&)> raise_error;
  // Called with the iteration if an exception ended backward after gradients were sent, so that the exchange can't complete.
  std::function<void(uint64_t)> on_backward_exception;

  uint64_t iterations() const { return iterations_; }
  // The loss scale that gradients and residuals are multiplied by.
  double scale() const { return scale_; }
  double exposed_seconds() const { return exposed_seconds_; }  // in which backward() waited for exchanges
  // The name of the first parameter whose hook was lost because its dtype or storage changed after attach(), or "".
  std::string first_lost_hook() const;
  // Parameters without a result in the last iteration. The optimizer must not update them.
  std::vector<int> pending_parameters() const { return pending_parameters_; }
  // By parameter, whether it had a gradient on this worker in the last iteration.
  std::vector<bool> used_parameters() const { return used_parameters_; }
  void drain();  // waits until nothing is in flight

  // The results of one iteration that are not applied yet, for checkpoints.
  struct InFlight {
    uint64_t iteration;
    double scale;
    at::Tensor used_parameters;
    std::vector<at::Tensor> flat;  // by bucket; undefined without delay
  };
  std::vector<InFlight> in_flight();  // oldest first
  void restore(uint64_t iterations, const std::vector<InFlight>& in_flight);

 private:
  struct Parameter {
    std::shared_ptr<GradientSource> source;
    std::string name;
    int bucket;
    int64_t offset;
    std::vector<at::Tensor> views;  // of the flat buffers of its bucket
  };
  struct Backward;
  struct ScaledWork {
    std::shared_ptr<GradientWork> work;
    double scale;
  };

  bool has_buckets() const { return !buckets_.empty(); }
  const at::Tensor& bucket_view(int parameter, uint64_t iteration) const;

  // During backward.
  void autograd_hook(int parameter);
  bool run_in_view(const std::function<void()>& part);
  void start_backward(int first);
  void rescale_residuals();
  void prepare_shared_buckets(int first);
  void make_views(int parameter);
  void copy_to_bucket(int parameter);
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
  void finalize_delayed(int parameter, const ScaledWork& due);
  void hide_gradients(const Bucket& bucket);
  void wait_complete(const Work& work, int bucket);

  void raise_unfinished_backward() const;
  void raise_compiled_autograd() const;

  std::shared_ptr<ExchangeQueue> queue_;
  const Worker worker_;
  std::vector<Bucket> buckets_;
  std::shared_ptr<ExchangeSchedule> schedule_ = std::make_shared<ExchangeSchedule>();
  std::shared_ptr<ErrorFeedback> error_feedback_ = std::make_shared<ErrorFeedback>();
  std::vector<Parameter> parameters_;
  uint64_t iterations_ = 0;
  double scale_ = 1;
  std::shared_ptr<GradientWork> current_;  // of the backward that runs
  std::weak_ptr<Backward> backward_;
  bool shares_buckets_ = false;  // whether `.grad` may become a view of its bucket in this backward
  std::deque<ScaledWork> in_flight_;       // the last exchanges, as many as the longest delay; newest last
  size_t longest_delay_ = 0;
  std::vector<int> pending_parameters_;
  std::vector<bool> used_parameters_;
  bool backward_unfinished_ = false;
  double exposed_seconds_ = 0;
};

}  // namespace relaxc
