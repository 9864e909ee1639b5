// Optional support for LibTorch: tensors as buffers, and a distributed optimizer.
//
// libhora.so does not depend on LibTorch. This header is compiled with the program, against the
// program's own LibTorch.
#pragma once

#include <ATen/core/Tensor.h>
#include <ATen/ops/empty_like.h>
#include <ATen/ops/zeros_like.h>
#include <torch/csrc/autograd/function_hook.h>
#include <torch/csrc/autograd/variable.h>
#include <torch/optim/optimizer.h>

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "hora/communicator.h"

namespace hora::HORA_API_NAMESPACE {

// Lets every operation of a Communicator take a torch::Tensor, as in `world.Allreduce(tensor)`.
// The operation keeps the tensor alive, and autograd does not record it. A tensor that is not
// contiguous, or is on a GPU, is copied to host memory; the wait copies an output back.
template <>
struct BufferAdapter<at::Tensor> {
  static BufferView Input(const at::Tensor& tensor) { return View(tensor, /*is_output=*/false); }
  static BufferView Output(const at::Tensor& tensor) { return View(tensor, /*is_output=*/true); }

 private:
  static std::optional<DType> DTypeOfTensor(const at::Tensor& tensor) {
    // In the order of DType.
    constexpr std::array kTypes = {at::kByte,   at::kChar,         at::kUInt16,       at::kShort,
                                   at::kUInt32, at::kInt,          at::kUInt64,       at::kLong,
                                   at::kHalf,   at::kBFloat16,     at::kFloat,        at::kDouble,
                                   at::kBool,   at::kComplexFloat, at::kComplexDouble};
    for (std::size_t i = 0; i < kTypes.size(); ++i) {
      if (kTypes[i] == tensor.scalar_type()) return static_cast<DType>(i);
    }
    return std::nullopt;
  }

  static Status Invalid(std::string message) {
    return {StatusCode::kInvalidArgument, std::move(message)};
  }

  static BufferView View(const at::Tensor& tensor, bool is_output) try {
    if (!tensor.defined()) return {.error = Invalid("the tensor is undefined")};
    if (tensor.layout() != at::kStrided) {
      return {.error = Invalid("the tensor is not dense; convert it with to_dense()")};
    }
    const std::optional<DType> dtype = DTypeOfTensor(tensor);
    if (!dtype) {
      return {.error = Invalid(std::string("hora does not support the dtype ") +
                               c10::toString(tensor.scalar_type()) + "; convert the tensor")};
    }
    const at::Tensor target = tensor.detach();
    const at::Tensor host = target.cpu().resolve_conj().resolve_neg().contiguous();
    BufferView view{is_output ? host.mutable_data_ptr() : host.const_data_ptr(), *dtype,
                    host.sizes().vec(), std::make_shared<at::Tensor>(host)};
    if (is_output) view.on_written = [target, host] { return WriteBack(target, host); };
    return view;
  } catch (const c10::Error& error) {
    return {.error = Invalid(error.what_without_backtrace())};
  }

  static Status WriteBack(const at::Tensor& target, const at::Tensor& host) try {
    if (!host.is_same(target)) {
      target.copy_(host);
    } else if (!target.is_inference()) {
      target.unsafeGetTensorImpl()
          ->bump_version();  // autograd detects the change of a saved tensor
    }
    return {};
  } catch (const c10::Error& error) {
    return Invalid(std::string("cannot write the output: ") + error.what_without_backtrace());
  }
};

struct DistributedOptimizerOptions {
  ReduceOp op = ReduceOp::kAverage;
  // The backward pass of a step in which a gradient's allreduce starts. With a wrong number, the
  // result is still correct, but the communication does not overlap the computation.
  int backward_passes_per_step = 1;
};

// Averages the gradients of an optimizer's parameters over the ranks before each step:
//
//   torch::optim::SGD sgd(model->parameters(), 0.1);
//   auto optimizer = hora::DistributedOptimizer::Create(world, sgd);
//   for (const auto& batch : batches_of_this_rank) {
//     sgd.zero_grad();
//     Loss(model, batch).backward();  // starts each allreduce as soon as its gradient is ready
//     hora::Status status = optimizer->Step();
//   }
//
// The ranks may use different parameters in a step. A missing gradient then counts as zero, and a
// gradient that is missing on all ranks stays undefined. The class keeps two copies of the
// gradients. Not thread-safe.
class DistributedOptimizer {
 public:
  // Broadcasts the parameters of rank 0, so that all ranks start equal. Collective. `optimizer`
  // must outlive the result, and have the same parameters in the same order on every rank. The
  // program broadcasts other state itself, such as the buffers of a model and parameters added
  // later.
  static Result<DistributedOptimizer> Create(const Communicator& group,
                                             torch::optim::Optimizer& optimizer,
                                             const DistributedOptimizerOptions& options = {}) {
    if (options.backward_passes_per_step < 1) {
      return Status(StatusCode::kInvalidArgument,
                    "DistributedOptimizer: backward_passes_per_step must be at least 1");
    }
    // The ranks agree on a number that none of them has used, for the names of the operations.
    static std::atomic<std::int64_t> next_number{0};
    std::int64_t number = next_number.load();
    Status status = group.Allreduce({&number, 1}, ReduceOp::kMax, "optimizer.number");
    if (!status.ok()) return status;
    next_number.store(number + 1);
    DistributedOptimizer result(group, optimizer, options, "optimizer." + std::to_string(number));
    if (status = result.AddNewParameters(); !status.ok()) return status;
    if (status = result.BroadcastParameters(); !status.ok()) return status;
    return result;
  }

  // Calls Synchronize and, if that succeeds, the optimizer's step().
  Status Step() {
    Status status = Synchronize();
    if (status.ok()) optimizer_->step();
    return status;
  }

  // Replaces each gradient by the reduction of its present values on all ranks. Collective. To clip
  // the gradients, call Synchronize, clip them, and call the optimizer's own step().
  Status Synchronize() {
    if (Status status = AddNewParameters(); !status.ok()) return status;
    std::vector<std::uint8_t> flags;
    for (const auto& gradient : gradients_) {
      flags.insert(flags.end(),
                   {gradient->is_defined(), gradient->is_started(), gradient->has_changed()});
    }
    Status status = group_.Allreduce(flags, ReduceOp::kMax, name_ + ".flags");
    if (!status.ok()) return status;
    const auto on_any_rank = [&](std::size_t i, Flag flag) {
      return flags[i * kFlags + flag] != 0;
    };
    const auto keep_first_error = [&](const Status& next) {
      if (status.ok()) status = next;
    };
    for (std::size_t i = 0; i < gradients_.size(); ++i) {
      const bool is_needed = on_any_rank(i, kIsDefined) || on_any_rank(i, kIsStarted);
      if (is_needed && !gradients_[i]->is_started()) gradients_[i]->Start();
    }
    for (std::size_t i = 0; i < gradients_.size(); ++i) {
      if (!on_any_rank(i, kIsDefined) || !on_any_rank(i, kHasChanged)) continue;
      keep_first_error(gradients_[i]->Finish(/*writes_result=*/false));
      gradients_[i]->Start();
    }
    for (std::size_t i = 0; i < gradients_.size(); ++i) {
      keep_first_error(gradients_[i]->Finish(/*writes_result=*/on_any_rank(i, kIsDefined)));
    }
    return status;
  }

 private:
  enum Flag : std::size_t { kIsDefined, kIsStarted, kHasChanged, kFlags };

  // The allreduce of one parameter's gradient. It reduces a copy, so that it can be
  // repeated if the program changes the gradient between the backward pass and the step.
  class Gradient {
   public:
    Gradient(const Communicator& group, at::Tensor parameter,
             const DistributedOptimizerOptions& options, std::string name)
        : group_(group),
          parameter_(std::move(parameter)),
          options_(options),
          name_(std::move(name)) {
      torch::autograd::impl::set_post_acc_grad_hooks(parameter_, std::make_unique<Hook>(this));
    }
    ~Gradient() { torch::autograd::impl::set_post_acc_grad_hooks(parameter_, nullptr); }
    Gradient(const Gradient&) = delete;
    Gradient& operator=(const Gradient&) = delete;

    const at::Tensor& parameter() const { return parameter_; }
    bool is_defined() const { return parameter_.grad().defined(); }
    bool is_started() const { return input_.defined(); }
    bool has_changed() const {
      // The version counter misses changes through data(), such as those of clip_grad_norm_.
      if (!is_started()) return false;
      if (!is_defined()) return true;
      const at::Tensor& present = parameter_.grad();
      return input_.layout() != at::kStrided || present.layout() != at::kStrided ||
             !input_.equal(present);
    }

    void Start() {
      input_ =
          is_defined() ? parameter_.grad().detach().clone() : at::zeros_like(parameter_.detach());
      if (!result_.defined() || result_.scalar_type() != input_.scalar_type()) {
        result_ = at::empty_like(parameter_.detach(), at::kCPU, at::MemoryFormat::Contiguous);
      }
      work_ = group_.AllreduceAsync(input_, result_, options_.op, name_);
    }

    Status Finish(bool writes_result) {
      const Status status = std::exchange(work_, {}).Wait();
      input_.reset();
      earlier_value_.reset();
      passes_ = 0;
      if (!status.ok() || !writes_result) return status;
      if (!is_defined()) parameter_.mutable_grad() = at::empty_like(parameter_.detach());
      parameter_.grad().detach().copy_(result_);
      return {};
    }

   private:
    struct Hook : torch::autograd::PostAccumulateGradHook {
      explicit Hook(Gradient* owner) : gradient(owner) {}
      void operator()(const at::Tensor& /*parameter*/) override { gradient->OnBackward(); }
      Gradient* gradient;
    };

    void OnBackward() {
      const int extra_passes = ++passes_ - options_.backward_passes_per_step;
      if (extra_passes == 0) Start();
      // Steps do not always change the parameter's version counter, so compare the values.
      if (extra_passes == 1) earlier_value_ = parameter_.detach().clone();
      if (extra_passes == 2 && !std::exchange(earlier_value_, {}).equal(parameter_)) {
        TORCH_WARN_ONCE(
            "hora: a parameter has changed although its gradient was not reduced, so the ranks' "
            "models diverge. Call DistributedOptimizer::Step instead of the optimizer's step(), or "
            "call Synchronize before step()");
      }
    }

    const Communicator group_;
    const at::Tensor parameter_;
    const DistributedOptimizerOptions options_;
    const std::string name_;
    int passes_ = 0;
    at::Tensor input_;  // defined from Start to Finish
    at::Tensor result_;
    at::Tensor earlier_value_;  // of the parameter, between two extra backward passes
    Work work_;
  };

  DistributedOptimizer(const Communicator& group, torch::optim::Optimizer& optimizer,
                       const DistributedOptimizerOptions& options, std::string name)
      : group_(group), optimizer_(&optimizer), options_(options), name_(std::move(name)) {}

  // Tracks the parameters that are new, such as those of add_param_group.
  Status AddNewParameters() {
    std::size_t index = 0;
    for (const torch::optim::OptimizerParamGroup& group : optimizer_->param_groups()) {
      for (const at::Tensor& parameter : group.params()) {
        if (index++ < gradients_.size()) continue;
        const std::string number = std::to_string(gradients_.size());
        // A frozen parameter may have no autograd state, which post_acc_grad_hooks requires.
        torch::autograd::impl::materialize_autograd_meta(parameter);
        if (torch::autograd::impl::post_acc_grad_hooks(parameter) != nullptr) {
          return {StatusCode::kInvalidArgument,
                  "DistributedOptimizer: parameter " + number +
                      " is listed twice, or belongs to another DistributedOptimizer"};
        }
        gradients_.push_back(
            std::make_unique<Gradient>(group_, parameter, options_, name_ + ".gradient." + number));
      }
    }
    return {};
  }

  Status BroadcastParameters() const {
    // Different numbers of parameters are a mismatch here, and would be a stall below.
    std::vector<std::uint8_t> one_per_parameter(gradients_.size());
    Status status = group_.Broadcast(one_per_parameter, 0, name_ + ".parameters");
    std::vector<Work> broadcasts;
    for (std::size_t i = 0; status.ok() && i < gradients_.size(); ++i) {
      broadcasts.push_back(group_.BroadcastAsync(gradients_[i]->parameter(), 0,
                                                 name_ + ".parameter." + std::to_string(i)));
    }
    for (std::size_t i = 0; status.ok() && i < broadcasts.size(); ++i)
      status = broadcasts[i].Wait();
    return status;
  }

  Communicator group_;
  torch::optim::Optimizer* optimizer_;
  DistributedOptimizerOptions options_;
  std::string name_;
  std::vector<std::unique_ptr<Gradient>> gradients_;
};

}  // namespace hora::HORA_API_NAMESPACE
