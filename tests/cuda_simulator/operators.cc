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
#include <c10/cuda/CUDAGuard.h>
#include <torch/library.h>

#include <algorithm>
#include <set>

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

// One call of an operator. It blocks the calling thread until the stream's earlier tasks have run.
class OperatorCall {
 public:
  OperatorCall(const c10::OperatorHandle& op, c10::Device device)
      : op_(op), guard_(device), stream_(c10::cuda::getCurrentCUDAStream()) {}

  void Run(torch::jit::Stack& stack) {
    Drain();
    const auto& parameters = op_.schema().arguments();
    IValue* const arguments = &stack[stack.size() - parameters.size()];
    for (std::size_t i = 0; i < parameters.size(); ++i) {
      arguments[i] = ToCpu(parameters[i], arguments[i]);
    }
    const DispatchKey key = has_sparse_input_ ? DispatchKey::SparseCPU : DispatchKey::CPU;
    if (!op_.hasComputedKernelForDispatchKey(key)) {
      ReportViolation("unimplemented", op_.schema().name() + ", which has no CPU kernel");
    }
    op_.redispatchBoxed(c10::DispatchKeySet(key), &stack);
    for (const auto& [alias, tensor] : written_) WriteBack(alias, tensor);
    for (std::size_t i = stack.size() - op_.schema().returns().size(); i < stack.size(); ++i) {
      stack[i] = MapTensors(stack[i], [&](const at::Tensor& result) { return ToDevice(result); });
    }
    Submit();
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

  void Submit() {
    // A real operator reads a data-dependent result or size back to the host.
    const bool synchronizes =
        op_.hasTag(at::Tag::data_dependent_output) ||
        (op_.hasTag(at::Tag::dynamic_output_shape) && op_.schema().name() != "aten::index");
    WithStream([&](Simulator& simulator, Stream& stream) {
      simulator.Submit(stream, op_.schema().name(), accesses_, [] { return true; });
      if (synchronizes) simulator.Synchronize(simulator.Mark(stream));
    });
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
    return Fill(at::empty_like(values, values.options().device(stream_.device())), values);
  }

  at::Tensor Fill(const at::Tensor& output, const at::Tensor& values) {
    Drain();  // another thread may have used the block on this stream, and freed it
    CpuAlias(output).copy_(values);
    AddAccesses(output, /*is_write=*/true, accesses_);
    return output;
  }

  const c10::OperatorHandle& op_;
  const c10::cuda::CUDAGuard guard_;
  const c10::cuda::CUDAStream stream_;
  bool is_captured_ = false;
  bool has_sparse_input_ = false;
  std::vector<Access> accesses_;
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
