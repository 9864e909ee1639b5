#include "hora/bindings/ops/options_object.h"

#include <pybind11/stl.h>

#include <array>
#include <limits>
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

// A conversion that fails leaves Python's error behind, which says less than the caller.
template <class Number>
std::optional<Number> Converted(Number number) {
  if (number != static_cast<Number>(-1) || PyErr_Occurred() == nullptr) return number;
  PyErr_Clear();
  return std::nullopt;
}

// Also of a NumPy number or another with __index__; no float is one.
bool Take(std::int32_t& to, PyObject* value) {
  const std::optional<long> number = Converted(PyLong_AsLong(value));
  to = static_cast<std::int32_t>(number.value_or(0));
  return number && to == *number;
}

bool Take(double& to, PyObject* value) {
  const std::optional<double> number = Converted(PyFloat_AsDouble(value));
  to = number.value_or(0);
  return number.has_value();
}

// None is the average, as in hora.torch.
bool Take(ReduceOp& to, PyObject* value) {
  std::int32_t number = static_cast<std::int32_t>(ReduceOp::kAverage);
  if (value != Py_None && !Take(number, value)) return false;
  to = static_cast<ReduceOp>(number);
  return number >= 0 && number <= static_cast<std::int32_t>(ReduceOp::kProduct);
}

// What hora.codecs makes: codec, feedback, inside_hosts, share.
bool Take(Compression& to, PyObject* value) {
  try {
    const auto [codec, feedback, inside_hosts, share] =
        py::handle(value).cast<std::tuple<std::uint8_t, bool, bool, float>>();
    to = {static_cast<Codec>(codec), feedback, inside_hosts, share};
  } catch (const py::cast_error&) {
    return false;
  }
  return IsValid(to);
}

bool Take(std::optional<std::vector<std::int64_t>>& to, PyObject* value) {
  try {
    to = py::handle(value).cast<std::optional<std::vector<std::int64_t>>>();
    return true;
  } catch (const py::cast_error&) {
    return false;
  }
}

// A ProcessSet, or its number.
int NumberOfSet(PyObject* value) {
  static PyObject* const kNumber = PyUnicode_InternFromString("process_set_id");
  std::int32_t number = 0;
  if (PyLong_Check(value) && Take(number, value)) return number;
  const auto found = py::reinterpret_steal<py::object>(PyObject_GetAttr(value, kNumber));
  if (!found) PyErr_Clear();
  if (found && !found.is_none() && Take(number, found.ptr())) return number;
  // Says what is wrong.
  return py::module_::import("hora.process_sets").attr("id_of")(py::handle(value)).cast<int>();
}

PyObject* Give(std::int32_t number) { return PyLong_FromLong(number); }
PyObject* Give(double number) { return PyFloat_FromDouble(number); }
PyObject* Give(ReduceOp op) { return PyLong_FromLong(static_cast<long>(op)); }
PyObject* Give(const Compression& how) {
  const auto codec = static_cast<std::uint8_t>(how.codec);
  return py::make_tuple(codec, how.feedback, how.inside_hosts, how.share).release().ptr();
}
PyObject* Give(const std::optional<std::vector<std::int64_t>>& rows) {
  return py::cast(rows).release().ptr();
}

// One argument: its name here, its name in hora.torch, and what an error says of a wrong value.
struct Argument {
  const char* name;
  const char* public_name;
  const char* problem;
  bool (*take)(Options& options, PyObject* value);  // false: a wrong value
  PyObject* (*give)(const Options& options);
};

template <auto Member>
constexpr Argument OfParams(const char* name, const char* public_name, const char* problem) {
  return {name, public_name, problem,
          [](Options& options, PyObject* value) { return Take(options.params.*Member, value); },
          [](const Options& options) { return Give(options.params.*Member); }};
}

constexpr std::array kArguments = {
    OfParams<&OpParams::reduce_op>("reduce_op", "op",
                                   "is none of Average, Sum, Adasum, Min, Max and Product"),
    OfParams<&OpParams::root_rank>("root_rank", "root_rank",
                                   "is not the number of a rank, from 0 to size() - 1"),
    OfParams<&OpParams::prescale>("prescale", "prescale_factor", "is not a number"),
    OfParams<&OpParams::postscale>("postscale", "postscale_factor", "is not a number"),
    Argument{"process_set", "process_set", "",
             [](Options& options, PyObject* value) {
               options.process_set = NumberOfSet(value);
               return true;
             },
             [](const Options& options) { return Give(options.process_set); }},
    Argument{"splits", "splits", "is not a list of integers, or None",
             [](Options& options, PyObject* value) { return Take(options.splits, value); },
             [](const Options& options) { return Give(options.splits); }},
    OfParams<&OpParams::priority>("priority", "priority", "is not an integer of 32 bits"),
    OfParams<&OpParams::compression>("compression", "compression", "is no codec of hora"),
};

struct OptionsObject {
  PyObject_HEAD Options options;
};

PyTypeObject* options_type = nullptr;                   // made once, lives as long as the process
std::array<PyObject*, kArguments.size()> names_of_all;  // interned, as those in a call are

Options& OptionsIn(PyObject* self) { return reinterpret_cast<OptionsObject*>(self)->options; }

[[noreturn]] void RefuseArgument(const Options& options, const Argument& argument,
                                 PyObject* value) {
  // Of the operator people are told without the operation.
  const bool is_operator = &argument == &kArguments.front();
  const std::string kind = is_operator ? "" : fmt::format("{}: ", ToString(options.params.kind));
  Raise(Error(StatusCode::kInvalidArgument, "{}{}={} {}", kind, argument.public_name,
              static_cast<std::string>(py::repr(value)), argument.problem));
}

// Callers name arguments in the order of the table, so the next one is mostly where `from` says.
std::size_t GroupRankOf(PyObject* name, std::size_t from) {
  for (std::size_t i = from; i < kArguments.size(); ++i) {
    if (names_of_all[i] == name) return i;
  }
  for (std::size_t i = 0; i < kArguments.size(); ++i) {
    if (PyUnicode_Compare(names_of_all[i], name) == 0) return i;
  }
  throw py::type_error(
      fmt::format("an operation has no argument {}", static_cast<std::string>(py::str(name))));
}

PyObject* MakeOptions(PyObject* type, PyObject* const* args, std::size_t count,
                      PyObject* keywords) {
  return Guarded([&] {
    std::int32_t kind = 0;
    if (PyVectorcall_NARGS(count) != 1 || !Take(kind, args[0]) || kind < 0 ||
        kind >= kOpKindCount) {
      throw py::type_error("Options(kind, …) takes the kind of operation, and the rest by name");
    }
    auto* const self_type = reinterpret_cast<PyTypeObject*>(type);
    const auto self = py::reinterpret_steal<py::object>(self_type->tp_alloc(self_type, 0));
    if (!self) throw py::error_already_set();
    Options& options = *std::construct_at(&OptionsIn(self.ptr()));
    options.params.kind = static_cast<OpKind>(kind);
    const Py_ssize_t named = keywords == nullptr ? 0 : PyTuple_GET_SIZE(keywords);
    std::size_t place = 0;
    for (Py_ssize_t i = 0; i < named; ++i, ++place) {
      place = GroupRankOf(PyTuple_GET_ITEM(keywords, i), place);
      const Argument& argument = kArguments[place];
      if (!argument.take(options, args[1 + i])) RefuseArgument(options, argument, args[1 + i]);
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
  return Guarded([&] { return static_cast<const Argument*>(argument)->give(OptionsIn(self)); });
}

PyObject* GetKind(PyObject* self, void*) {
  return PyLong_FromLong(static_cast<long>(OptionsIn(self).params.kind));
}

}  // namespace

void AddOptionsType(py::module_& module) {
  static std::array<PyGetSetDef, kArguments.size() + 2> properties{};  // the last one is empty
  properties[0] = {"kind", GetKind, nullptr, nullptr, nullptr};
  for (std::size_t i = 0; i < kArguments.size(); ++i) {
    const Argument& argument = kArguments[i];
    names_of_all[i] = PyUnicode_InternFromString(argument.name);
    properties[i + 1] = {argument.name, GetArgument, nullptr, nullptr,
                         const_cast<Argument*>(&argument)};
  }
  static PyType_Slot slots[] = {{Py_tp_dealloc, reinterpret_cast<void*>(DestroyOptions)},
                                {Py_tp_getset, properties.data()},
                                {0, nullptr}};
  static PyType_Spec spec{.name = "hora._core.Options",
                          .basicsize = sizeof(OptionsObject),
                          .itemsize = 0,
                          .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_DISALLOW_INSTANTIATION,
                          .slots = slots};
  PyObject* type = PyType_FromSpec(&spec);
  if (type == nullptr) throw py::error_already_set();
  options_type = reinterpret_cast<PyTypeObject*>(type);
  options_type->tp_vectorcall = MakeOptions;  // needs no tuple and no dictionary of arguments
  module.add_object("Options", type);
}

const Options& OptionsOf(PyObject* object) {
  if (Py_TYPE(object) == options_type) return OptionsIn(object);
  throw py::type_error(fmt::format("an operation needs Options, not {}", Py_TYPE(object)->tp_name));
}

Compression CompressionOf(const py::object& terms) {
  Compression how;
  if (!Take(how, terms.ptr())) throw py::value_error("these are the terms of no codec");
  return how;
}

}  // namespace hora::bindings
