// Replaces the CUDA kernels of PyTorch's operators with its CPU kernels, and tells the simulator
// which bytes each operator reads and writes on the current stream.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/cuda/CUDAGeneratorImpl.h>
#include <ATen/ops/_sparse_coo_tensor_unsafe.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/empty_like.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/zeros.h>
#include <c10/core/InferenceMode.h>
#include <c10/cuda/CUDAGuard.h>
#include <torch/library.h>

#include <algorithm>
#include <map>
#include <set>
#include <sstream>

#include "cuda_simulator/report.h"
#include "cuda_simulator/simulator.h"

namespace cuda_simulator {
namespace {

using c10::DispatchKey;
using c10::IValue;

// These operators launch no kernel. They keep their implementation, which calls the CUDA runtime.
const std::set<std::string> kUnchanged = {"aten::_efficientzerotensor",
                                          "aten::_fused_sdp_choice",
                                          "aten::_local_scalar_dense",
                                          "aten::empty",
                                          "aten::empty_strided",
                                          "aten::is_pinned",
                                          "aten::is_set_to",
                                          "aten::record_stream",
                                          "aten::resize_",
                                          "aten::set_"};
// These operators have no CUDA kernel of their own, but call device code or cuDNN directly.
const std::set<std::string> kComposite = {"aten::convolution", "aten::convolution_backward",
                                          "aten::copy_"};
// The sparse operators that hora needs and that have device code.
const std::set<std::string> kSparse = {"aten::_coalesce", "aten::add.out", "aten::mul.out"};

// Adds the contiguous runs of bytes of a strided tensor.
void AddAccesses(const at::Tensor& tensor, bool is_write, std::vector<Access>& accesses) {
  if (tensor.numel() == 0) return;
  std::vector<std::pair<std::size_t, std::size_t>> dims;  // stride in bytes, and size
  for (std::int64_t dim = 0; dim < tensor.dim(); ++dim) {
    dims.emplace_back(tensor.stride(dim) * tensor.itemsize(), tensor.size(dim));
  }
  std::ranges::sort(dims);
  std::size_t run = tensor.itemsize();
  std::vector<std::size_t> offsets = {0};
  for (const auto& [stride, size] : dims) {
    if (stride <= run) {
      run += stride * (size - 1);
      continue;
    }
    for (std::size_t i = 0, count = offsets.size(); i < count * (size - 1); ++i) {
      offsets.push_back(offsets[i] + stride);
    }
  }
  const auto* const first = static_cast<const std::byte*>(tensor.const_data_ptr());
  for (const std::size_t offset : offsets) accesses.push_back({first + offset, run, is_write});
}

// Returns a CPU tensor that shares the memory of a CUDA tensor.
at::Tensor CpuAlias(const at::Tensor& tensor) {
  const auto options = tensor.options().device(at::kCPU);
  if (tensor.numel() == 0) return at::empty(tensor.sizes(), options);  // can be resized
  at::Tensor alias =
      at::from_blob(Backing(tensor.const_data_ptr()), tensor.sizes(), tensor.strides(), options);
  alias._set_conj(tensor.is_conj());
  alias._set_neg(tensor.is_neg());
  return alias;
}

// Returns a CPU generator whose numbers depend on the state of a CUDA generator, which it advances.
at::Generator NextCpuGenerator(at::Generator generator) {
  const std::uint64_t offset = generator.get_offset();
  generator.set_offset(offset + 4);
  return at::detail::createCPUGenerator(generator.current_seed() + offset * 0x9E3779B9);
}

at::Tensor SparseLike(const at::Tensor& sparse, const at::Tensor& indices,
                      const at::Tensor& values) {
  return at::_sparse_coo_tensor_unsafe(indices, values, sparse.sizes(),
                                       values.options().layout(at::kSparse), sparse.is_coalesced());
}

// Returns `value` with `function` applied to its defined tensors.
IValue MapTensors(const IValue& value,
                  const std::function<at::Tensor(const at::Tensor&)>& function) {
  if (value.isTensor()) return value.toTensor().defined() ? function(value.toTensor()) : value;
  if (!value.isList()) return value;
  c10::impl::GenericList mapped(value.toList().elementType());
  for (const IValue& element : value.toListRef()) mapped.push_back(MapTensors(element, function));
  return mapped;
}

at::Tensor ZerosWithStridesOf(const at::Tensor& tensor) {
  std::int64_t span = 1;
  for (std::int64_t dim = 0; dim < tensor.dim(); ++dim) {
    span += std::max<std::int64_t>(tensor.size(dim) - 1, 0) * tensor.stride(dim);
  }
  return at::zeros({span}, tensor.options()).as_strided(tensor.sizes(), tensor.strides());
}

// Copies a CPU argument. A Python number stays one, so that it does not widen the computation.
at::Tensor Snapshot(const at::Tensor& tensor) {
  return tensor.unsafeGetTensorImpl()->is_wrapped_number() ? tensor : tensor.clone();
}

// A real operator reads a data-dependent result or size back to the host.
bool Synchronizes(const c10::OperatorHandle& op) {
  return op.hasTag(at::Tag::data_dependent_output) ||
         (op.hasTag(at::Tag::dynamic_output_shape) && op.schema().name() != "aten::index");
}

// Returns whether the CPU kernel can run later, and its results can be allocated before that.
bool CanDefer(const c10::OperatorHandle& op, c10::ArrayRef<IValue> arguments) {
  const bool uses_cpu_generator = op.hasTag(at::Tag::nondeterministic_seeded) &&
                                  !op.schema().argumentIndexWithName("generator");
  bool can_defer = !Synchronizes(op) && !uses_cpu_generator;
  for (const IValue& argument : arguments) {
    MapTensors(argument, [&](const at::Tensor& tensor) {
      const bool is_mask = op.schema().name() == "aten::index" && tensor.dtype() == at::kBool;
      const bool is_sparse = tensor.is_sparse() || op.schema().name() == "aten::_to_sparse";
      can_defer &= !is_sparse && !is_mask;
      return tensor;
    });
  }
  return can_defer;
}

// A CPU kernel that runs when its stream reaches it, on any thread. It holds only CPU tensors,
// because a CUDA tensor would keep the caching allocator from reusing its block.
struct DeferredKernel {
  bool operator()() {
    const c10::InferenceMode inference(is_inference);
    const c10::impl::ForceDispatchKeyGuard guard(keys);
    try {
      op.redispatchBoxed(c10::DispatchKeySet(DispatchKey::CPU), &stack);
      for (const auto& [values, output] : resized) output.copy_(values);
      auto output = outputs.begin();
      for (const IValue& result : stack) {
        MapTensors(result, [&](const at::Tensor& values) {
          if (const at::Tensor& to = *output++; to.defined()) to.copy_(values);
          return values;
        });
      }
    } catch (const c10::Error& error) {
      ReportViolation("device-side assertion", Concat(op.schema().name(), ": ", error.msg()));
    }
    return true;
  }

  c10::OperatorHandle op;
  torch::jit::Stack stack;
  std::vector<at::Tensor> outputs;  // for each returned tensor; undefined if it is an argument
  std::vector<std::pair<at::Tensor, at::Tensor>> resized;  // an argument and its new memory
  bool is_inference = c10::InferenceMode::is_enabled();
  c10::impl::LocalDispatchKeySet keys = c10::impl::tls_local_dispatch_key_set();
};

// One call of an operator. On an idle stream the CPU kernel runs at once. On a busy stream it is
// enqueued, so that the host runs ahead. Only if that is impossible does the call block.
class OperatorCall {
 public:
  OperatorCall(const c10::OperatorHandle& op, c10::Device device)
      : op_(op), guard_(device), stream_(c10::cuda::getCurrentCUDAStream()) {}

  void Run(torch::jit::Stack& stack) {
    if (IsSkipped(SIZE_MAX) && TrySkip(stack)) return;
    const auto& parameters = op_.schema().arguments();
    IValue* const arguments = &stack[stack.size() - parameters.size()];
    const bool defers = IsBusy() && CanDefer(op_, torch::jit::last(stack, parameters.size()));
    if (!defers) Drain();
    for (std::size_t i = 0; i < parameters.size(); ++i) {
      arguments[i] = ToCpu(parameters[i], arguments[i]);
    }
    const DispatchKey key = has_sparse_input_ ? DispatchKey::SparseCPU : DispatchKey::CPU;
    if (!op_.hasComputedKernelForDispatchKey(key)) {
      ReportViolation("unimplemented", op_.schema().name() + ", which has no CPU kernel");
    }
    if (defers && TryDefer(stack)) return;
    Drain();
    op_.redispatchBoxed(c10::DispatchKeySet(key), &stack);
    for (const auto& [alias, tensor] : written_) WriteBack(alias, tensor);
    for (std::size_t i = stack.size() - op_.schema().returns().size(); i < stack.size(); ++i) {
      stack[i] = MapTensors(stack[i], [&](const at::Tensor& result) { return ToDevice(result); });
    }
    Submit([] { return true; });
  }

 private:
  void WithStream(const std::function<void(Simulator&, Stream&)>& body) {
    C10_CUDA_CHECK(Simulator::Call(op_.schema().name().c_str(), [&](Simulator& simulator) {
      body(simulator, simulator.StreamOf(stream_));
    }));
  }

  void Drain() {
    WithStream([&](Simulator& simulator, Stream& stream) {
      is_captured_ = stream.capture != nullptr;
      simulator.Drain(stream);
    });
  }

  bool IsBusy() {
    bool is_busy = false;
    WithStream([&](Simulator&, Stream& stream) {
      is_busy = stream.capture == nullptr && !stream.tasks.empty();
    });
    return is_busy;
  }

  void Submit(Task task) {
    WithStream([&](Simulator& simulator, Stream& stream) {
      simulator.Submit(stream, op_.schema().name(), accesses_, std::move(task));
      if (Synchronizes(op_)) simulator.Synchronize(simulator.Mark(stream));
    });
  }

  // A trial on zeros, which are valid indices too, yields the shapes of the results. Returns false
  // if the trial fails, because the arguments may be invalid or the kernel may reject zeros.
  bool TryDefer(torch::jit::Stack& stack) {
    const c10::impl::ExcludeDispatchKeyGuard no_python(c10::python_ks);
    const std::size_t count = op_.schema().arguments().size();
    DeferredKernel kernel{op_};
    torch::jit::Stack trial;
    std::map<const c10::TensorImpl*, at::Tensor> zeros;  // by alias
    for (const IValue& argument : torch::jit::last(stack, count)) {
      // The program may change a CPU argument after the call.
      kernel.stack.push_back(MapTensors(
          argument, [&](const at::Tensor& each) { return IsAlias(each) ? each : Snapshot(each); }));
      trial.push_back(MapTensors(argument, [&](const at::Tensor& each) {
        return IsAlias(each) ? zeros[each.unsafeGetTensorImpl()] = ZerosWithStridesOf(each) : each;
      }));
      if (argument.isGenerator()) trial.back() = argument.toGenerator().clone();
    }
    try {
      op_.redispatchBoxed(c10::DispatchKeySet(DispatchKey::CPU), &trial);
    } catch (const c10::Error&) {
      return false;
    }
    for (const auto& [alias, tensor] : written_) {
      const at::IntArrayRef sizes = zeros.at(alias.unsafeGetTensorImpl()).sizes();
      if (sizes != tensor.sizes())
        kernel.resized.emplace_back(alias, Output(tensor.resize_(sizes)));
    }
    torch::jit::drop(stack, count);
    for (const IValue& result : trial) {
      stack.push_back(MapTensors(result, [&](const at::Tensor& values) {
        at::Tensor& output = kernel.outputs.emplace_back();
        for (const auto& [alias, tensor] : written_) {
          if (zeros.at(alias.unsafeGetTensorImpl()).is_same(values)) return tensor;
        }
        at::Tensor tensor = AllocateLike(values);
        output = Output(tensor);
        return tensor;
      }));
    }
    Submit(std::move(kernel));
    return true;
  }

  // Only allocates the results of an operator on large tensors. Small results become zero.
  bool TrySkip(torch::jit::Stack& stack) {
    const c10::FunctionSchema& schema = op_.schema();
    const auto arguments = torch::jit::last(stack, schema.arguments().size());
    bool is_large = false;
    if (c10::toString(schema.operator_name()) == "aten::arange.start_out") {
      const auto span = arguments[1].toScalar().toLong() - arguments[0].toScalar().toLong();
      if (IsSkipped(span))
        arguments[3].toTensor().resize_({span / arguments[2].toScalar().toLong()});
    }
    std::ostringstream signature(c10::toString(schema.operator_name()), std::ios::ate);
    torch::jit::Stack results;
    for (std::size_t i = 0; i < arguments.size(); ++i) {
      if (schema.is_mutable({c10::SchemaArgType::input, i})) results.push_back(arguments[i]);
      if (!arguments[i].isTensor() && !arguments[i].isTensorList()) signature << arguments[i];
      MapTensors(arguments[i], [&](const at::Tensor& each) {
        is_large |= IsSkipped(each.nbytes());
        signature << each.sizes() << each.dtype();
        return each;
      });
    }
    if (!is_large) return false;
    if (results.empty()) {
      for (const IValue& result : MetaResults(signature.str(), arguments)) {
        results.push_back(MapTensors(result, [&](const at::Tensor& meta) {
          const at::Tensor tensor =
              at::empty(meta.sizes(), meta.options().device(stream_.device()));
          return IsSkipped(tensor.nbytes()) ? tensor : tensor.zero_();
        }));
      }
    }
    torch::jit::drop(stack, arguments.size());
    stack.insert(stack.end(), results.begin(), results.begin() + schema.returns().size());
    return true;
  }

  // The results are cached, because meta kernels are written in Python and would count as work.
  torch::jit::Stack MetaResults(const std::string& signature, c10::ArrayRef<IValue> arguments) {
    thread_local auto* const cache = new std::map<std::string, torch::jit::Stack>();
    const auto [found, is_new] = cache->try_emplace(signature);
    if (!is_new) return found->second;
    for (const IValue& argument : arguments) {
      found->second.push_back(MapTensors(argument, [](const at::Tensor& each) {
        return at::empty(each.sizes(), each.options().device(at::kMeta));
      }));
    }
    op_.redispatchBoxed(c10::DispatchKeySet(DispatchKey::Meta), &found->second);
    return found->second;
  }

  bool IsAlias(const at::Tensor& tensor) const {
    return std::ranges::any_of(aliases_, [&](const auto& alias) { return alias.is_same(tensor); });
  }

  IValue ToCpu(const c10::Argument& parameter, const IValue& argument) {
    if (argument.isDevice()) return c10::Device(at::kCPU);
    if (argument.isGenerator()) return NextCpuGenerator(argument.toGenerator());
    if (parameter.name() == "generator" && !is_captured_) {
      return NextCpuGenerator(at::cuda::detail::getDefaultCUDAGenerator(stream_.device_index()));
    }
    const bool is_write = parameter.alias_info() != nullptr && parameter.alias_info()->isWrite();
    return MapTensors(argument, [&](const at::Tensor& tensor) {
      const bool may_be_on_cpu = tensor.dim() == 0 || parameter.name() == "indices";
      if (tensor.is_cpu() && may_be_on_cpu) return tensor;
      TORCH_CHECK(tensor.device() == stream_.device(), op_.schema().name(),
                  ": Expected all tensors to be on the same device, but found ", stream_.device(),
                  " and ", tensor.device());
      const at::Tensor alias = Alias(tensor, is_write);
      if (is_write) written_.emplace_back(alias, tensor);
      aliases_.push_back(alias);
      return alias;
    });
  }

  at::Tensor Alias(const at::Tensor& tensor, bool is_write) {
    if (tensor.is_sparse()) {
      has_sparse_input_ = true;
      return SparseLike(tensor, Alias(tensor._indices(), false).clone(),
                        Alias(tensor._values(), false).clone());
    }
    AddAccesses(tensor, is_write, accesses_);
    return is_write && is_captured_ ? CpuAlias(tensor).clone() : CpuAlias(tensor);
  }

  // Updates an output whose memory the CPU kernel has replaced.
  void WriteBack(const at::Tensor& alias, const at::Tensor& tensor) {
    if (tensor.is_sparse()) {
      tensor.copy_(Upload(alias));
    } else if (alias.sizes() != tensor.sizes()) {
      Fill(tensor.resize_(alias.sizes()), alias);
    }
  }

  at::Tensor ToDevice(const at::Tensor& result) {
    for (const auto& [alias, tensor] : written_) {
      if (alias.is_same(result)) return tensor;
    }
    return Upload(result);
  }

  at::Tensor Upload(const at::Tensor& values) {
    if (values.is_sparse()) {
      return SparseLike(values, Upload(values._indices()), Upload(values._values()));
    }
    return Fill(AllocateLike(values), values);
  }

  at::Tensor AllocateLike(const at::Tensor& values) const {
    return at::empty_like(values, values.options().device(stream_.device()));
  }

  // Returns the CPU alias through which the operator writes a CUDA tensor.
  at::Tensor Output(const at::Tensor& tensor) {
    AddAccesses(tensor, /*is_write=*/true, accesses_);
    return CpuAlias(tensor);
  }

  at::Tensor Fill(const at::Tensor& output, const at::Tensor& values) {
    Drain();  // another thread may have used the block on this stream, and freed it
    Output(output).copy_(values);
    return output;
  }

  const c10::OperatorHandle& op_;
  const c10::cuda::CUDAGuard guard_;
  const c10::cuda::CUDAStream stream_;
  bool is_captured_ = false;
  bool has_sparse_input_ = false;
  std::vector<Access> accesses_;
  std::vector<at::Tensor> aliases_;
  std::vector<std::pair<at::Tensor, at::Tensor>> written_;  // the alias and the CUDA tensor
};

c10::Device DeviceOf(c10::ArrayRef<IValue> arguments) {
  std::optional<c10::Device> device;
  for (const IValue& argument : arguments) {
    if (argument.isDevice()) device = argument.toDevice();
    MapTensors(argument, [&](const at::Tensor& tensor) {
      if (!device && tensor.is_cuda()) device = tensor.device();
      return tensor;
    });
  }
  return device.value_or(c10::Device(at::kCUDA));
}

void RunOperator(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const auto arguments = torch::jit::last(*stack, op.schema().arguments().size());
  const std::string& name = op.schema().name();
  // The generic implementations of these call cudaMemcpyAsync, or one operator per tensor.
  const bool is_transfer =
      name == "aten::copy_" && arguments[0].toTensor().device() != arguments[1].toTensor().device();
  if (is_transfer || name.starts_with("aten::_foreach_")) {
    return op.redispatchBoxed(c10::DispatchKeySet(DispatchKey::CPU), stack);
  }
  const c10::impl::ExcludeDispatchKeyGuard no_autocast(c10::autocast_dispatch_keyset);
  const at::AutoDispatchBelowADInplaceOrView no_autograd;
  OperatorCall(op, DeviceOf(arguments)).Run(*stack);
}

bool ReturnsView(const c10::FunctionSchema& schema) {
  return std::ranges::any_of(schema.returns(), [](const c10::Argument& result) {
    return result.alias_info() != nullptr && !result.alias_info()->isWrite();
  });
}

// Suppresses PyTorch's warning about replaced kernels.
class IgnoreWarnings : public c10::WarningHandler {
  void process(const c10::Warning&) override {}
};

}  // namespace

extern "C" void simulator_replace_operators() {
  IgnoreWarnings handler;
  const c10::WarningUtils::WarningHandlerGuard guard(&handler);
  auto* const library =
      new torch::Library(torch::Library::IMPL, "aten", std::nullopt, __FILE__, __LINE__);
  c10::Dispatcher& dispatcher = c10::Dispatcher::singleton();
  for (const c10::OperatorName& name : dispatcher.getAllOpNames()) {
    const auto op = dispatcher.findSchema(name);
    if (!op || !name.name.starts_with("aten::")) continue;
    const std::string full_name = c10::toString(name);
    const auto replace = [&](DispatchKey key) {
      library->impl(full_name.c_str(),
                    torch::dispatch(key, torch::CppFunction::makeFromBoxedFunction<RunOperator>()));
    };
    if (kSparse.contains(full_name)) replace(DispatchKey::SparseCUDA);
    if (kUnchanged.contains(name.name) || ReturnsView(op->schema())) continue;
    if (op->hasKernelForDispatchKey(DispatchKey::CUDA) || kComposite.contains(full_name)) {
      replace(DispatchKey::CUDA);
    }
  }
}

}  // namespace cuda_simulator
