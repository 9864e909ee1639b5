#include "hora/bindings/ops/options_object.h"

#include <pybind11/stl.h>

#include <string>
#include <tuple>

#include "hora/base/format.h"
#include "hora/bindings/python/exceptions.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

// Clears the Python error of a failed conversion; the caller raises a more specific one.
template <class Number>
std::optional<Number> Converted(Number number) {
  if (number != static_cast<Number>(-1) || PyErr_Occurred() == nullptr) return number;
  PyErr_Clear();
  return std::nullopt;
}

// Accepts any object with __index__, such as a NumPy integer, but no float.
bool FromPython(std::int32_t& to, PyObject* value) {
  const std::optional<long> number = Converted(PyLong_AsLong(value));
  to = static_cast<std::int32_t>(number.value_or(0));
  return number && to == *number;
}

bool FromPython(double& to, PyObject* value) {
  const std::optional<double> number = Converted(PyFloat_AsDouble(value));
  to = number.value_or(0);
  return number.has_value();
}

// None means average, as in hora.torch.
bool FromPython(ReduceOp& to, PyObject* value) {
  std::int32_t number = static_cast<std::int32_t>(ReduceOp::kAverage);
  if (value != Py_None && !FromPython(number, value)) return false;
  to = static_cast<ReduceOp>(number);
  return number >= 0 && number <= static_cast<std::int32_t>(ReduceOp::kProduct);
}

// Parses the tuple (codec, feedback, inside_hosts, share) of hora.codecs.
bool FromPython(Compression& to, PyObject* value) {
  try {
    const auto [codec, feedback, inside_hosts, share] =
        py::handle(value).cast<std::tuple<std::uint8_t, bool, bool, float>>();
    to = {static_cast<Codec>(codec), feedback, inside_hosts, share};
  } catch (const py::cast_error&) {
    return false;
  }
  return IsValid(to);
}

bool FromPython(std::optional<std::vector<std::int64_t>>& to, PyObject* value) {
  try {
    to = py::handle(value).cast<std::optional<std::vector<std::int64_t>>>();
    return true;
  } catch (const py::cast_error&) {
    return false;
  }
}

// Accepts a ProcessSet or its id.
int ProcessSetId(PyObject* value) {
  static PyObject* const kNumber = PyUnicode_InternFromString("process_set_id");
  std::int32_t number = 0;
  if (PyLong_Check(value) && FromPython(number, value)) return number;
  const auto found = py::reinterpret_steal<py::object>(PyObject_GetAttr(value, kNumber));
  if (!found) PyErr_Clear();
  if (found && !found.is_none() && FromPython(number, found.ptr())) return number;
  // id_of raises a descriptive error.
  return py::module_::import("hora.process_sets").attr("id_of")(py::handle(value)).cast<int>();
}

py::tuple ParamsOf(const Compression& compression) {
  return py::make_tuple(static_cast<std::uint8_t>(compression.codec), compression.feedback,
                        compression.inside_hosts, compression.share);
}

Options MakeOptions(int kind, py::handle reduce_op, py::handle root_rank, py::handle prescale,
                    py::handle postscale, py::handle process_set, py::handle splits,
                    py::handle priority, py::handle compression) {
  if (kind < 0 || kind >= kOpKindCount) throw py::type_error("Options() takes the operation kind");
  Options options;
  OpParams& params = options.params;
  params.kind = static_cast<OpKind>(kind);
  if (!FromPython(params.reduce_op, reduce_op.ptr())) {
    Raise(Error(StatusCode::kInvalidArgument,
                "op={} is invalid; expected Average, Sum, Adasum, Min, Max or Product",
                static_cast<std::string>(py::repr(reduce_op))));
  }
  // `name` is the argument's name in hora.torch.
  const auto read = [&](auto& field, py::handle value, const char* name, const char* expected) {
    if (FromPython(field, value.ptr())) return;
    Raise(Error(StatusCode::kInvalidArgument, "{}: {}={} is not {}", ToString(params.kind), name,
                static_cast<std::string>(py::repr(value)), expected));
  };
  read(params.root_rank, root_rank, "root_rank", "a rank from 0 to size() - 1");
  read(params.prescale, prescale, "prescale_factor", "a number");
  read(params.postscale, postscale, "postscale_factor", "a number");
  options.process_set = ProcessSetId(process_set.ptr());
  read(options.splits, splits, "splits", "a list of integers, or None");
  read(params.priority, priority, "priority", "a 32-bit integer");
  read(params.compression, compression, "compression", "a hora codec");
  return options;
}

}  // namespace

void AddOptionsType(py::module_& module) {
  using Self = const Options&;
  const OpParams defaults;
  py::class_<Options>(module, "Options")
      .def(py::init(&MakeOptions), py::arg("kind"), py::kw_only(),
           py::arg("reduce_op") = static_cast<int>(defaults.reduce_op),
           py::arg("root_rank") = defaults.root_rank, py::arg("prescale") = defaults.prescale,
           py::arg("postscale") = defaults.postscale, py::arg("process_set") = 0,
           py::arg("splits") = py::none(), py::arg("priority") = defaults.priority,
           py::arg("compression") = ParamsOf(defaults.compression))
      .def_property_readonly("kind", [](Self self) { return static_cast<int>(self.params.kind); })
      .def_property_readonly("reduce_op",
                             [](Self self) { return static_cast<int>(self.params.reduce_op); })
      .def_property_readonly("root_rank", [](Self self) { return self.params.root_rank; })
      .def_property_readonly("prescale", [](Self self) { return self.params.prescale; })
      .def_property_readonly("postscale", [](Self self) { return self.params.postscale; })
      .def_readonly("process_set", &Options::process_set)
      .def_readonly("splits", &Options::splits)
      .def_property_readonly("priority", [](Self self) { return self.params.priority; })
      .def_property_readonly("compression",
                             [](Self self) { return ParamsOf(self.params.compression); });
}

Compression CompressionOf(const py::object& params) {
  Compression compression;
  if (!FromPython(compression, params.ptr())) throw py::value_error("invalid codec parameters");
  return compression;
}

}  // namespace hora::bindings
