// Implements HoraEngineApi, the C interface through which torch.ops.hora.* call the engine.
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <cstring>
#include <memory>
#include <string>
#include <utility>

#include "hora/base/format.h"
#include "hora/bindings/bind.h"
#include "hora/bindings/ops/bound_handle.h"
#include "hora/bindings/ops/engine_registry.h"
#include "hora/bindings/ops/submit.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/python/explanations.h"
#include "hora/bindings/python/signals.h"
#include "hora/bindings/tensor/cuda_callbacks.h"
#include "hora/bindings/tensor/stream_sync.h"
#include "hora/torch_ops/engine_api.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

// Owns the memory that a HoraResult points to.
struct Operation {
  std::shared_ptr<Handle> handle;      // null if the submission failed
  std::shared_ptr<StreamSync> device;  // null for CPU tensors
  std::string error;
};

TensorView ViewOf(const HoraTensor& tensor) {
  return {.data = static_cast<std::byte*>(tensor.data),
          .dtype = static_cast<DType>(tensor.dtype),
          .device = tensor.gpu < 0
                        ? Device{}
                        : Device{DeviceType::kCuda, static_cast<std::int16_t>(tensor.gpu)},
          .shape = Shape(std::span(tensor.dims, static_cast<std::size_t>(tensor.ndim)))};
}

Options OptionsFrom(const HoraCall& call) {
  Options options;
  options.params.kind = static_cast<OpKind>(call.kind);
  options.params.reduce_op = static_cast<ReduceOp>(call.reduce_op);
  options.params.root_rank = call.root_rank;
  options.params.prescale = call.prescale;
  options.params.postscale = call.postscale;
  options.process_set = call.process_set;
  options.splits.emplace(call.splits, call.splits + call.split_count);
  return options;
}

void ReadTensors(const HoraCall& call, TensorEntry& entry) {
  for (std::size_t i = 0; i < call.tensor_count; ++i) {
    TensorPair pair{.input = ViewOf(call.inputs[i])};
    if (call.outputs != nullptr) pair.output = ViewOf(call.outputs[i]);
    if (i == 0) {
      entry.input = std::move(pair.input);
      entry.output = std::move(pair.output);
    } else {
      entry.request.params.rest.push_back({pair.input.dtype, pair.input.shape});
      entry.rest.push_back(std::move(pair));
    }
  }
}

// Requires the GIL.
Result<std::shared_ptr<ProcessSet>> Submit(const HoraCall& call, Operation& operation) {
  Result<std::shared_ptr<ProcessSet>> set = CurrentEngine()->Find(call.process_set);
  if (!set) return set;
  const Options options = OptionsFrom(call);
  TensorEntry entry;
  entry.request.name = call.name;
  entry.request.params = options.params;
  ReadTensors(call, entry);
  const std::string_view tag = *call.name == '\0' ? "compiled" : "";
  Result<Submission> submission = SubmitOperation(
      **set, std::move(entry), {.options = options, .will_wait = true, .auto_name_tag = tag});
  if (!submission) return Fail(std::move(submission.error()));
  operation.handle = std::move(submission->handle);
  operation.device = std::move(submission->stream_sync);
  return set;
}

// LibTorch raises `message` as a plain RuntimeError. Records the exception for `status`, so that
// unwrap_error can recover its class and its ranks. Requires the GIL.
void RecordWrappedError(const Status& status, const std::string& message) {
  try {
    RaiseIfError(status);
  } catch (const py::error_already_set& raised) {
    raised.value().attr("args") =
        py::make_tuple(py::bytes(message).attr("decode")("utf-8", "replace"));
    py::module_::import("hora.membership.root_cause").attr("record_wrapped_error")(raised.value());
  }
}

// Returns early if a signal handler raises. The exception cannot propagate through LibTorch, so it
// becomes the error message; KeyboardInterrupt and SystemExit are raised again when Python resumes.
void WaitFor(ProcessSet& set, Operation& operation) {
  const Handle& handle = *operation.handle;
  try {
    WaitUntilDone(set, handle);
    operation.error = ExplainedMessage(handle.status());
    RecordWrappedError(handle.status(), operation.error);
  } catch (const py::error_already_set& raised) {
    operation.error = fmt::format("'{}' was interrupted: {}", handle.name(), raised.what());
    if (raised.matches(PyExc_KeyboardInterrupt)) {
      PyErr_SetInterrupt();
    } else if (!raised.matches(PyExc_Exception)) {
      RaiseAgainInMainThread(raised);
    }
    return;
  }
  if (operation.device == nullptr) return;
  const auto followed = operation.device->Follow(handle.outcome().on_device);
  if (!followed && operation.error.empty()) {
    operation.error = followed.error().message();
    RecordWrappedError(followed.error(), operation.error);
  }
}

void Run(const HoraCall* call, HoraResult* result) {
  const py::gil_scoped_acquire gil;
  auto operation = std::make_unique<Operation>();
  try {
    if (const Result<std::shared_ptr<ProcessSet>> set = Submit(*call, *operation)) {
      WaitFor(**set, *operation);
    } else {
      operation->error = set.error().message();
      RecordWrappedError(set.error(), operation->error);
    }
  } catch (const std::exception& failure) {  // for example, not initialized
    operation->error = failure.what();
  }
  const Handle* const handle = operation->handle.get();
  result->in_use = handle != nullptr && UsesOperands(*handle, operation->device.get());
  if (!operation->error.empty()) {
    result->error = operation->error.c_str();
  } else if (!operation->handle->gathered().empty()) {
    const Gathered& gathered = *operation->handle->gathered().front();
    result->bytes = gathered.bytes().size();
    result->rows = gathered.rows_by_rank().data();
    result->row_count = gathered.rows_by_rank().size();
  }
  result->owner = operation.release();
}

void Keep(HoraResult* result, void* tensors, void (*drop)(void* tensors)) {
  const py::gil_scoped_acquire gil;
  const auto& operation = *static_cast<Operation*>(result->owner);
  KeepOperands(operation.handle, operation.device, py::capsule(tensors, drop));
}

Status CopyInStream(StreamSync& device, const Gathered& from, void* to) {
  Status status = device.runtime().Copy(static_cast<std::byte*>(to), from.bytes().data(),
                                        from.bytes().size(), device.stream_now());
  // The source may be freed before the copy runs, so record the stream with PyTorch's allocator.
  const py::handle tensor = TensorOf(from.on_device());
  if (tensor) GetCudaCallbacks().record(tensor);
  return status;
}

bool Fetch(HoraResult* result, void* to) {
  auto& operation = *static_cast<Operation*>(result->owner);
  const Gathered& from = *operation.handle->gathered().front();
  if (operation.device == nullptr) {
    std::memcpy(to, from.bytes().data(), from.bytes().size());
    return true;
  }
  const py::gil_scoped_acquire gil;
  try {
    const Status status = CopyInStream(*operation.device, from, to);
    operation.error = status.message();
  } catch (const std::exception& failure) {
    operation.error = failure.what();
  }
  if (!operation.error.empty()) result->error = operation.error.c_str();
  return operation.error.empty();
}

void Release(HoraResult* result) {
  delete static_cast<Operation*>(result->owner);
  *result = {};
}

bool GetRankAndSize(std::int32_t process_set, std::int32_t* rank, std::int32_t* size) {
  const py::gil_scoped_acquire gil;
  if (!HasEngine()) return false;
  const Result<std::shared_ptr<ProcessSet>> set = CurrentEngine()->Find(process_set);
  if (!set) return false;
  *rank = (*set)->rank();
  *size = (*set)->size();
  return true;
}

constexpr HoraEngineApi kApi{.version = HORA_ENGINE_API_VERSION,
                             .rank_and_size = GetRankAndSize,
                             .run = Run,
                             .keep = Keep,
                             .fetch = Fetch,
                             .release = Release};

}  // namespace

void BindTorchOps(py::module_& module) {
  module.def("torch_ops_api", [] { return reinterpret_cast<std::uintptr_t>(&kApi); });
}

}  // namespace hora::bindings
