#include "hora/bindings/ops/options_object.h"

#include <pybind11/stl.h>

#include <array>
#include <memory>
#include <new>
#include <string>
#include <tuple>

#include "hora/base/format.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/python/fastcall.h"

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

PyObject* ToPython(std::int32_t number) { return PyLong_FromLong(number); }
PyObject* ToPython(double number) { return PyFloat_FromDouble(number); }
PyObject* ToPython(ReduceOp op) { return PyLong_FromLong(static_cast<long>(op)); }
PyObject* ToPython(const Compression& compression) {
  const auto codec = static_cast<std::uint8_t>(compression.codec);
  return py::make_tuple(codec, compression.feedback, compression.inside_hosts, compression.share)
      .release()
      .ptr();
}
PyObject* ToPython(const std::optional<std::vector<std::int64_t>>& rows) {
  return py::cast(rows).release().ptr();
}

// A keyword argument of Options, with its name in hora.torch and the message for an invalid value.
struct Argument {
  const char* name;
  const char* public_name;
  const char* error_text;
  bool (*set)(Options& options, PyObject* value);  // returns false if the value is invalid
  PyObject* (*get)(const Options& options);
};

template <auto Member>
constexpr Argument OfParams(const char* name, const char* public_name, const char* error_text) {
  return {
      name, public_name, error_text,
      [](Options& options, PyObject* value) { return FromPython(options.params.*Member, value); },
      [](const Options& options) { return ToPython(options.params.*Member); }};
}

constexpr std::array kArguments = {
    OfParams<&OpParams::reduce_op>(
        "reduce_op", "op", "is invalid; expected Average, Sum, Adasum, Min, Max or Product"),
    OfParams<&OpParams::root_rank>("root_rank", "root_rank", "is not a rank from 0 to size() - 1"),
    OfParams<&OpParams::prescale>("prescale", "prescale_factor", "is not a number"),
    OfParams<&OpParams::postscale>("postscale", "postscale_factor", "is not a number"),
    Argument{"process_set", "process_set", "",
             [](Options& options, PyObject* value) {
               options.process_set = ProcessSetId(value);
               return true;
             },
             [](const Options& options) { return ToPython(options.process_set); }},
    Argument{"splits", "splits", "is not a list of integers, or None",
             [](Options& options, PyObject* value) { return FromPython(options.splits, value); },
             [](const Options& options) { return ToPython(options.splits); }},
    OfParams<&OpParams::priority>("priority", "priority", "is not a 32-bit integer"),
    OfParams<&OpParams::compression>("compression", "compression", "is not a hora codec"),
};

struct OptionsObject {
  PyObject_HEAD Options options;
};

PyTypeObject* options_type = nullptr;                     // created once, never destroyed
std::array<PyObject*, kArguments.size()> argument_names;  // interned, like the keywords of a call

Options& OptionsIn(PyObject* self) { return reinterpret_cast<OptionsObject*>(self)->options; }

[[noreturn]] void RaiseInvalidArgument(const Options& options, const Argument& argument,
                                       PyObject* value) {
  // The message for an invalid reduce op does not name the operation.
  const bool is_reduce_op = &argument == &kArguments.front();
  const std::string kind = is_reduce_op ? "" : fmt::format("{}: ", ToString(options.params.kind));
  Raise(Error(StatusCode::kInvalidArgument, "{}{}={} {}", kind, argument.public_name,
              static_cast<std::string>(py::repr(value)), argument.error_text));
}

// Callers usually pass keywords in table order, so the search starts at `from`.
std::size_t FindArgument(PyObject* name, std::size_t from) {
  for (std::size_t i = from; i < kArguments.size(); ++i) {
    if (argument_names[i] == name) return i;
  }
  for (std::size_t i = 0; i < kArguments.size(); ++i) {
    if (PyUnicode_Compare(argument_names[i], name) == 0) return i;
  }
  throw py::type_error(fmt::format("Options() got an unexpected keyword argument '{}'",
                                   static_cast<std::string>(py::str(name))));
}

PyObject* MakeOptions(PyObject* type, PyObject* const* args, std::size_t count,
                      PyObject* keywords) {
  return Guarded([&] {
    std::int32_t kind = 0;
    if (PyVectorcall_NARGS(count) != 1 || !FromPython(kind, args[0]) || kind < 0 ||
        kind >= kOpKindCount) {
      throw py::type_error("Options() takes the operation kind as its only positional argument");
    }
    auto* const self_type = reinterpret_cast<PyTypeObject*>(type);
    const auto self = py::reinterpret_steal<py::object>(self_type->tp_alloc(self_type, 0));
    if (!self) throw py::error_already_set();
    Options& options = *std::construct_at(&OptionsIn(self.ptr()));
    options.params.kind = static_cast<OpKind>(kind);
    const Py_ssize_t named = keywords == nullptr ? 0 : PyTuple_GET_SIZE(keywords);
    std::size_t index = 0;
    for (Py_ssize_t i = 0; i < named; ++i, ++index) {
      index = FindArgument(PyTuple_GET_ITEM(keywords, i), index);
      const Argument& argument = kArguments[index];
      if (!argument.set(options, args[1 + i])) RaiseInvalidArgument(options, argument, args[1 + i]);
    }
    return Py_NewRef(self.ptr());
  });
}

void DestroyOptions(PyObject* self) {
  PyTypeObject* type = Py_TYPE(self);
  std::destroy_at(&OptionsIn(self));
  type->tp_free(self);
  Py_DECREF(type);
}

PyObject* GetArgument(PyObject* self, void* argument) {
  return Guarded([&] { return static_cast<const Argument*>(argument)->get(OptionsIn(self)); });
}

PyObject* GetKind(PyObject* self, void*) {
  return PyLong_FromLong(static_cast<long>(OptionsIn(self).params.kind));
}

}  // namespace

void AddOptionsType(py::module_& module) {
  static std::array<PyGetSetDef, kArguments.size() + 2> properties{};  // ends with a sentinel
  properties[0] = {"kind", GetKind, nullptr, nullptr, nullptr};
  for (std::size_t i = 0; i < kArguments.size(); ++i) {
    const Argument& argument = kArguments[i];
    argument_names[i] = PyUnicode_InternFromString(argument.name);
    properties[i + 1] = {argument.name, GetArgument, nullptr, nullptr,
                         const_cast<Argument*>(&argument)};
  }
  static PyType_Slot slots[] = {{Py_tp_dealloc, reinterpret_cast<void*>(DestroyOptions)},
                                {Py_tp_getset, properties.data()},
                                {0, nullptr}};
  options_type = MakeType<OptionsObject>("hora._core.Options", slots);
  options_type->tp_vectorcall = MakeOptions;  // avoids the argument tuple and dictionary
  module.add_object("Options", reinterpret_cast<PyObject*>(options_type));
}

const Options& OptionsOf(PyObject* object) {
  if (Py_TYPE(object) == options_type) return OptionsIn(object);
  throw py::type_error(fmt::format("an operation needs Options, not {}", Py_TYPE(object)->tp_name));
}

Compression CompressionOf(const py::object& params) {
  Compression compression;
  if (!FromPython(compression, params.ptr())) throw py::value_error("invalid codec parameters");
  return compression;
}

}  // namespace hora::bindings
