// Bindings that submit collectives: `submit` and `run`.
#include <pybind11/stl.h>

#include <memory>
#include <optional>
#include <string>
#include <utility>

#include "hora/base/format.h"
#include "hora/bindings/bind.h"
#include "hora/bindings/ops/engine_registry.h"
#include "hora/bindings/ops/handle_object.h"
#include "hora/bindings/ops/operands.h"
#include "hora/bindings/ops/options_object.h"
#include "hora/bindings/ops/submit.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/tensor/tensor_access.h"
#include "hora/bindings/tensor/torch_callbacks.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

std::string_view TextOf(PyObject* name, OpKind kind) {
  Py_ssize_t size = 0;
  const char* text = PyUnicode_Check(name) ? PyUnicode_AsUTF8AndSize(name, &size) : nullptr;
  if (text != nullptr) return {text, static_cast<std::size_t>(size)};
  PyErr_Clear();  // an error is set if the string has lone surrogates
  Raise(Error(StatusCode::kInvalidArgument,
              "{}: name={} is not a string (with None, operations match in submission order)",
              ToString(kind), static_cast<std::string>(py::repr(name))));
}

std::shared_ptr<ProcessSet> SetOf(const Options& options, py::handle name) {
  Result<std::shared_ptr<ProcessSet>> set = FindSet(options.process_set);
  if (set) return std::move(*set);
  const std::string label = name.is_none() ? "" : fmt::format(" '{}'", std::string(py::str(name)));
  Raise(
      Error(set.error(), "{}{}: {}", ToString(options.params.kind), label, set.error().message()));
}

bool IsInPlace(py::handle input, py::handle output) { return input.is(output) && !input.is_none(); }

struct Started {
  BoundHandle operation;
  py::object result;
};

// Submits the operation. Returns nullopt and does nothing if Python must first convert a tensor.
// Opens `range` while the PyTorch profiler records.
std::optional<Started> Start(py::handle name, py::handle input, py::handle output,
                             const Options& options, bool is_group, bool will_wait,
                             std::optional<ProfilerRange>& range) {
  const OpKind kind = options.params.kind;
  std::shared_ptr<ProcessSet> set = SetOf(options, name);
  TensorEntry entry;
  entry.request.params = options.params;
  std::optional<Operands> operands =
      is_group ? ReadGroup(input, output, *set, entry) : ReadOperands(input, output, *set, entry);
  if (!operands) return std::nullopt;

  std::string_view auto_name_tag;
  // As in Horovod, an empty name is the same as None.
  const std::string_view text = name.is_none() ? "" : TextOf(name.ptr(), kind);
  if (kind == OpKind::kJoin) {
    entry.request.name = kJoinName;
    entry.request.params.call = text;  // the cause; see Joined
  } else if (!text.empty()) {
    entry.request.name = text;
  } else {
    auto_name_tag = "noname";
  }
  const bool has_input = !input.is_none();
  Result<Submission> submission =
      SubmitOperation(*set, std::move(entry),
                      {.options = options,
                       .operand = has_input ? operands->input.ptr() : operands->output.ptr(),
                       .has_input = has_input,
                       .will_wait = will_wait,
                       .auto_name_tag = auto_name_tag,
                       .range = &range});
  if (!submission) Raise(submission.error());
  return Started{
      BoundHandle(std::move(set), std::move(submission->handle), std::move(operands->input),
                  std::move(operands->output), std::move(submission->stream_sync)),
      std::move(operands->result)};
}

py::object Submit(py::handle name, py::handle input, py::handle output, py::handle options,
                  bool is_group, bool will_wait) {
  std::optional<ProfilerRange> range;
  auto started = Start(name, input, output, OptionsOf(options), is_group, will_wait, range);
  if (!started) return py::none();
  // If the caller waits next, one profiler range covers submission and wait, as in Run.
  if (range && will_wait) started->operation.Wait(std::nullopt);
  if (IsInPlace(input, output)) MarkChanged(input.ptr(), is_group);
  return MakeHandle(std::move(started->operation), std::move(started->result),
                    /*is_profiled=*/range && !will_wait);
}

// Submits an operation and waits for it, without the cost of creating a Python handle.
py::object Run(py::handle name, py::handle input, py::handle output, py::handle options,
               bool is_group) {
  std::optional<ProfilerRange> range;
  auto started =
      Start(name, input, output, OptionsOf(options), is_group, /*will_wait=*/true, range);
  if (!started) return py::none();
  started->operation.Wait(std::nullopt);
  if (IsInPlace(input, output)) MarkChanged(input.ptr(), is_group);
  const auto& gathered = started->operation.handle().gathered();
  return gathered.empty() ? std::move(started->result) : py::cast(gathered.front());
}

bool CanRead(py::handle tensor) {
  TensorView view;
  return ReadTensor(tensor, view);
}

}  // namespace

void BindOperations(py::module_& module) {
  AddOptionsType(module);
  module.def("submit", &Submit, py::arg("name"), py::arg("input"), py::arg("output"),
             py::arg("options"), py::arg("grouped") = false, py::arg("will_wait") = false);
  module.def("run", &Run, py::arg("name"), py::arg("input"), py::arg("output"), py::arg("options"),
             py::arg("grouped") = false);
  module.def("can_read", &CanRead);
  module.def("forget_names", &ResetAutoNames, py::arg("process_set") = py::none());
  module.def("set_tensor_types", [](const py::args& types) { SetTensorTypes(types); });
  module.def(
      "set_torch_callbacks",
      [](py::type handle_class, py::object empty_like, py::object mark_changed,
         py::object is_profiling, py::object profiled) {
        CheckHandleType(handle_class);
        GetTorchCallbacks() = {std::move(handle_class), std::move(empty_like),
                               std::move(mark_changed), std::move(is_profiling),
                               std::move(profiled)};
      },
      py::arg("handle_class"), py::arg("empty_like"), py::arg("mark_changed"),
      py::arg("is_profiling"), py::arg("profiled"));
}

}  // namespace hora::bindings
