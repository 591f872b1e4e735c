#include "engine/reducer/autograd_source.h"

#include <algorithm>
#include <stdexcept>
#include <utility>

namespace relaxc {
namespace {

using torch::autograd::variable_list;

class PostHook final : public torch::autograd::FunctionPostHook {
 public:
  PostHook(std::function<void()> run, std::function<void()> on_compiled, bool needs_gradient)
      : run_(std::move(run)), on_compiled_(std::move(on_compiled)), needs_gradient_(needs_gradient) {}
  variable_list operator()(const variable_list& outputs, const variable_list& inputs) override {
    // A custom function may return None for a parameter, which then counts as unused.
    if (!needs_gradient_ || inputs.front().defined()) run_();
    return outputs;
  }
  void compiled_args(torch::dynamo::autograd::CompiledNodeArgs&) const override {
    if (on_compiled_) on_compiled_();
    throw std::runtime_error("compiled autograd can't run this hook");
  }

 private:
  std::function<void()> run_;
  std::function<void()> on_compiled_;
  bool needs_gradient_;
};

class PreHook final : public torch::autograd::FunctionPreHook {
 public:
  explicit PreHook(std::function<void()> run) : run_(std::move(run)) {}
  variable_list operator()(const variable_list& inputs) override {
    if (inputs.front().defined()) run_();
    return inputs;
  }
  void compiled_args(torch::dynamo::autograd::CompiledNodeArgs&) const override {}  // the node's PostHook throws

 private:
  std::function<void()> run_;
};

}  // namespace

std::unique_ptr<torch::autograd::FunctionPostHook> post_hook(std::function<void()> run) {
  return std::make_unique<PostHook>(std::move(run), nullptr, false);
}

void AutogradSource::connect(Hooks hooks) {
  accumulator_ = torch::autograd::impl::grad_accumulator(parameter_);
  accumulator_->add_pre_hook(std::make_unique<PreHook>(std::move(hooks.before)));
  pre_hook_ = accumulator_->pre_hooks().back().get();
  hook_ = accumulator_->add_post_hook(
      std::make_unique<PostHook>(std::move(hooks.on_ready), std::move(hooks.on_compiled), true));
}

void AutogradSource::disconnect() {
  if (!accumulator_) return;
  auto& hooks = accumulator_->pre_hooks();
  hooks.erase(std::remove_if(hooks.begin(), hooks.end(), [&](const auto& hook) { return hook.get() == pre_hook_; }),
              hooks.end());
  accumulator_->del_post_hook(hook_);
  accumulator_ = nullptr;
}

bool AutogradSource::connected() const {
  return !accumulator_ || !parameter_.requires_grad() ||
         torch::autograd::impl::try_get_grad_accumulator(parameter_) == accumulator_;
}

}  // namespace relaxc
