#include "hora/bindings/ops/operands.h"

#include <pybind11/stl.h>

#include <utility>
#include <vector>

#include "hora/base/format.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/tensor/tensor_access.h"
#include "hora/bindings/tensor/torch_callbacks.h"
#include "hora/fusion/fusion_plan.h"
#include "hora/tensor/output_pool.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

bool IsGroup(py::handle tensors) {
  return PyList_Check(tensors.ptr()) || PyTuple_Check(tensors.ptr());
}

// hora.torch produces the error message for inputs that are rejected here.
bool SupportsInput(const OpParams& params, const TensorView& input) {
  switch (params.kind) {
    case OpKind::kAllreduce:
      return IsReducible(input.dtype, params.reduce_op);
    case OpKind::kReducescatter:
      return input.shape.rank() > 0 && params.reduce_op != ReduceOp::kAdasum &&
             IsReducible(input.dtype, params.reduce_op);
    case OpKind::kAllgather:
    case OpKind::kAlltoall:
      return input.shape.rank() > 0;
    case OpKind::kBroadcast:
    case OpKind::kBarrier:
    case OpKind::kJoin:
      return true;
  }
  return false;
}

// Returns whether the shape of the output is known at submission.
bool HasOutput(OpKind kind) {
  const OpTraits traits = TraitsOf(kind);
  return traits.has_tensors && !traits.has_uneven_rows();
}

py::object NewOutput(py::handle input, const Shape& shape, OpKind kind, const ProcessSet& set) {
  if (kind == OpKind::kReducescatter) {
    std::vector<std::int64_t> dims(shape.dims().begin(), shape.dims().end());
    dims[0] = RowsOfRank(dims[0], set.rank(), set.size()).count;
    return input.attr("new_empty")(dims);
  }
  return StealOrRaise(PyObject_CallOneArg(GetTorchCallbacks().empty_like.ptr(), input.ptr()));
}

// Allocates the output if needed. Returns false if a tensor needs conversion or is invalid.
bool ReadPair(py::handle input, py::object& output, const ProcessSet& set, const OpParams& params,
              TensorView& input_memory, TensorView& output_memory) {
  if (!input.is_none() &&
      !(ReadTensor(input, input_memory) && SupportsInput(params, input_memory))) {
    return false;
  }
  if (output.is(input)) {
    output_memory = input_memory;
    return true;
  }
  const bool is_new = output.is_none();
  if (is_new) {
    if (input.is_none() || !HasOutput(params.kind)) return true;
    output = NewOutput(input, input_memory.shape, params.kind, set);
  }
  if (!ReadTensor(output, output_memory, Layouts::kRowMajor, is_new)) return false;
  if (is_new && output_memory.device.type == DeviceType::kCpu)
    AdviseHugePages(output_memory.bytes());
  return true;
}

}  // namespace

std::optional<Operands> ReadOperands(py::handle input, py::handle output, const ProcessSet& set,
                                     TensorEntry& entry) {
  auto result = py::reinterpret_borrow<py::object>(output);
  if (!ReadPair(input, result, set, entry.request.params, entry.input, entry.output)) {
    return std::nullopt;
  }
  return Operands{py::reinterpret_borrow<py::object>(input), result, std::move(result)};
}

std::optional<Operands> ReadGroup(py::handle input, py::handle output, const ProcessSet& set,
                                  TensorEntry& entry) {
  if (!IsGroup(input) || !(output.is_none() || IsGroup(output))) {
    throw py::type_error(
        "a grouped operation requires a list of inputs, and a list of outputs or None");
  }
  const auto inputs = py::tuple(py::reinterpret_borrow<py::object>(input));
  const std::size_t count = inputs.size();
  py::list outputs = output.is(input)   ? py::list(inputs)
                     : output.is_none() ? py::list(count)
                                        : py::list(py::reinterpret_borrow<py::object>(output));
  if (count == 0 || outputs.size() != count) {
    throw py::type_error(
        fmt::format("invalid group of {} inputs and {} outputs", count, outputs.size()));
  }
  OpParams& params = entry.request.params;
  for (std::size_t i = 0; i < count; ++i) {
    TensorPair pair;
    py::object one = output.is_none() ? py::none() : py::object(outputs[i]);
    if (!ReadPair(inputs[i], one, set, params, pair.input, pair.output)) return std::nullopt;
    outputs[i] = std::move(one);
    if (i == 0) {
      entry.input = std::move(pair.input);
      entry.output = std::move(pair.output);
    } else {
      params.rest.push_back({pair.input.dtype, pair.input.shape});
      entry.rest.push_back(std::move(pair));
    }
  }
  if (output.is(input)) return Operands{inputs, inputs, py::reinterpret_borrow<py::object>(output)};
  if (!HasOutput(params.kind)) return Operands{inputs, py::none(), py::none()};
  return Operands{inputs, py::tuple(outputs), outputs};
}

}  // namespace hora::bindings
