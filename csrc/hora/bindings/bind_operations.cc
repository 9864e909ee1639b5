#include <pybind11/stl.h>

#include <memory>
#include <optional>
#include <string>
#include <utility>

#include "hora/base/format.h"
#include "hora/bindings/bind.h"
#include "hora/bindings/engine_registry.h"
#include "hora/bindings/ops/auto_name.h"
#include "hora/bindings/ops/handle_object.h"
#include "hora/bindings/ops/make_request.h"
#include "hora/bindings/ops/operands.h"
#include "hora/bindings/ops/options_object.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/python/fastcall.h"
#include "hora/bindings/tensor/tensor_access.h"
#include "hora/bindings/tensor/torch_callbacks.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

std::string_view TextOf(PyObject* name, OpKind kind) {
  Py_ssize_t size = 0;
  const char* text = PyUnicode_Check(name) ? PyUnicode_AsUTF8AndSize(name, &size) : nullptr;
  if (text != nullptr) return {text, static_cast<std::size_t>(size)};
  PyErr_Clear();  // lone surrogates
  Raise(Error(StatusCode::kInvalidArgument,
              "{}: name={} is not a string (None lets operations meet in order)", ToString(kind),
              static_cast<std::string>(py::repr(name))));
}

void RaiseIfRefused(const Status& status, OpKind kind, std::string_view name) {
  if (status.ok()) return;
  Raise(Error(status, "{} '{}': {}", ToString(kind), name, status.message()));
}

std::shared_ptr<ProcessSet> SetOf(const Options& options, py::handle name) {
  Result<std::shared_ptr<ProcessSet>> set = FindSet(options.process_set);
  if (set) return std::move(*set);
  const std::string called = name.is_none() ? "" : fmt::format(" '{}'", std::string(py::str(name)));
  Raise(
      Error(set.error(), "{}{}: {}", ToString(options.params.kind), called, set.error().message()));
}

// What orders the operation among the work of PyTorch on the GPU, one event for all of its tensors.
std::shared_ptr<StreamSync> UseDevice(Engine& engine, const Operands& operands, TensorEntry& entry) {
  const OpParams& params = entry.request.params;
  py::handle tensor = operands.input.is_none() ? operands.output : operands.input;
  if (PyTuple_Check(tensor.ptr())) tensor = PyTuple_GET_ITEM(tensor.ptr(), 0);
  auto use =
      StreamSync::Begin(engine.device(), params.device.index, StreamQueryOf(tensor), entry.ready);
  if (!use) RaiseIfRefused(use.error(), params.kind, entry.request.name);
  return std::move(*use);
}

// What Python passes by place.
struct Arguments {
  PyObject* name;
  PyObject* input;
  PyObject* output;
  const Options& options;
  bool is_group;
  bool will_wait;

  bool is_in_place() const { return input == output && input != Py_None; }
};

Arguments ReadArguments(PyObject* const* args, Py_ssize_t count, bool will_wait) {
  if (count < 4 || count > 6) {
    throw py::type_error("an operation has a name, an input, an output and options");
  }
  return {.name = args[0],
          .input = args[1],
          .output = args[2],
          .options = OptionsOf(args[3]),
          .is_group = count > 4 && args[4] == Py_True,
          .will_wait = will_wait || (count > 5 && args[5] == Py_True)};
}

struct Started {
  BoundHandle operation;
  py::object result;
};

// The one way from Python into the engine. Null, with nothing done: a tensor has to be prepared.
// `range` is that of PyTorch's profiler, where it runs.
std::optional<Started> Start(const Arguments& call, std::optional<ProfilerRange>& range) {
  const OpKind kind = call.options.params.kind;
  std::shared_ptr<ProcessSet> set = SetOf(call.options, call.name);
  TensorEntry entry;
  entry.request.params = call.options.params;
  std::optional<Operands> operands = call.is_group
                                         ? ReadGroup(call.input, call.output, *set, entry)
                                         : ReadOperands(call.input, call.output, *set, entry);
  if (!operands) return std::nullopt;

  std::optional<AutoName> unnamed;
  if (call.name != Py_None) {
    entry.request.name = TextOf(call.name, kind);
  } else {
    entry.request.name =
        kind == OpKind::kJoin
            ? kJoinName
            : unnamed.emplace(*set, call.options.process_set, kind, "noname").text();
  }
  const TensorView& described = call.input == Py_None ? entry.output : entry.input;
  RaiseIfRefused(Describe(call.options, *set, described, entry), kind, entry.request.name);
  std::shared_ptr<StreamSync> device;
  if (entry.request.params.device.type == DeviceType::kCuda) [[unlikely]] {
    device = UseDevice(*EngineOf(call.options.process_set), *operands, entry);
  }
  if (ProfilerRange::IsRecorded()) [[unlikely]] {
    range.emplace(fmt::format("{}{}", ToString(kind), call.will_wait ? "" : "_async"),
                  entry.request.name);
  }
  auto handle = std::make_shared<Handle>(entry.request.name);
  entry.handle = handle;
  RaiseIfError(set->Submit(std::move(entry), call.will_wait));
  if (unnamed) unnamed->Keep(handle);
  return Started{BoundHandle(std::move(set), std::move(handle), std::move(operands->input),
                             std::move(operands->output), std::move(device)),
                 std::move(operands->result)};
}

PyObject* Submit(PyObject*, PyObject* const* args, Py_ssize_t count) {
  return Guarded([&]() -> PyObject* {
    const Arguments call = ReadArguments(args, count, /*will_wait=*/false);
    std::optional<ProfilerRange> range;
    std::optional<Started> started = Start(call, range);
    if (!started) Py_RETURN_NONE;
    // One range for the operation of a caller that waits next, as in Run.
    if (range && call.will_wait) started->operation.Wait(std::nullopt);
    if (call.is_in_place()) MarkChanged(call.input, call.is_group);
    return MakeHandle(std::move(started->operation), std::move(started->result),
                      /*is_profiled=*/range && !call.will_wait)
        .release()
        .ptr();
  });
}

// Without a handle, which costs as much as its reading does.
PyObject* Run(PyObject*, PyObject* const* args, Py_ssize_t count) {
  return Guarded([&]() -> PyObject* {
    const Arguments call = ReadArguments(args, count, /*will_wait=*/true);
    std::optional<ProfilerRange> range;
    std::optional<Started> started = Start(call, range);
    if (!started) Py_RETURN_NONE;
    started->operation.Wait(std::nullopt);
    if (call.is_in_place()) MarkChanged(call.input, call.is_group);
    return started->result.release().ptr();
  });
}

PyObject* CanRead(PyObject*, PyObject* tensor) {
  return Guarded([&] {
    TensorView view;
    return PyBool_FromLong(ReadTensor(tensor, view));
  });
}

}  // namespace

void BindOperations(py::module_& module) {
  AddOptionsType(module);
  static PyMethodDef functions[] = {
      {"submit", AsCFunction(Submit), METH_FASTCALL, "Submits an operation; returns its handle."},
      {"run", AsCFunction(Run), METH_FASTCALL, "submit() and wait() in one; returns the result."},
      {"can_read", CanRead, METH_O, "Whether the engine can work on a tensor as it is."},
      {}};
  if (PyModule_AddFunctions(module.ptr(), functions) != 0) throw py::error_already_set();
  module.def("forget_names", &ResetAutoNames, py::arg("process_set") = py::none());
  module.def("set_tensor_types", [](const py::args& types) { SetTensorTypes(types); });
  module.def(
      "set_torch_calls",
      [](py::type handle_class, py::object empty_like, py::object mark_changed,
         py::object is_profiling, py::object profiled) {
        CheckHandleType(handle_class);
        GetTorchCallbacks() = {std::move(handle_class), std::move(empty_like), std::move(mark_changed),
                          std::move(is_profiling), std::move(profiled)};
      },
      py::arg("handle_class"), py::arg("empty_like"), py::arg("mark_changed"),
      py::arg("is_profiling"), py::arg("profiled"));
}

}  // namespace hora::bindings
