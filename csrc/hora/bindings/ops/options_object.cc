#include "hora/bindings/ops/options_object.h"

#include <pybind11/stl.h>

#include <algorithm>
#include <array>
#include <memory>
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

template <class Value>
py::object ToPython(const Value& value) {
  return py::cast(value);
}

py::object ToPython(ReduceOp op) { return py::int_(static_cast<int>(op)); }

py::object ToPython(const Compression& compression) {
  return py::make_tuple(static_cast<std::uint8_t>(compression.codec), compression.feedback,
                        compression.inside_hosts, compression.share);
}

struct OptionsObject {
  PyObject_HEAD Options options;
};

// A keyword argument of Options(), which is also a read-only attribute.
struct Keyword {
  const char* name;
  const char* public_name;  // in hora.torch
  const char* expected;
  bool (*set)(Options& options, PyObject* value);
  py::object (*get)(const Options& options);
};

template <auto kField>
constexpr Keyword ParamKeyword(const char* name, const char* public_name, const char* expected) {
  return {
      name, public_name, expected,
      [](Options& options, PyObject* value) { return FromPython(options.params.*kField, value); },
      [](const Options& options) { return ToPython(options.params.*kField); }};
}

constexpr std::array kKeywords{
    ParamKeyword<&OpParams::reduce_op>("reduce_op", "op", nullptr),
    ParamKeyword<&OpParams::root_rank>("root_rank", "root_rank", "a rank from 0 to size() - 1"),
    ParamKeyword<&OpParams::prescale>("prescale", "prescale_factor", "a number"),
    ParamKeyword<&OpParams::postscale>("postscale", "postscale_factor", "a number"),
    Keyword{"process_set", "process_set", "a process set",
            [](Options& options, PyObject* value) {
              options.process_set = ProcessSetId(value);
              return true;
            },
            [](const Options& options) { return ToPython(options.process_set); }},
    Keyword{"splits", "splits", "a list of integers, or None",
            [](Options& options, PyObject* value) { return FromPython(options.splits, value); },
            [](const Options& options) { return ToPython(options.splits); }},
    Keyword{"is_bucket", "is_bucket", "a bool",
            [](Options& options, PyObject* value) {
              options.params.call = value == Py_True ? kBucketCall : "";
              return PyBool_Check(value) != 0;
            },
            [](const Options& options) { return ToPython(options.params.is_bucket()); }},
    ParamKeyword<&OpParams::priority>("priority", "priority", "a 32-bit integer"),
    ParamKeyword<&OpParams::compression>("compression", "compression", "a hora codec")};

PyTypeObject* options_type = nullptr;                   // created once, never destroyed
std::array<PyObject*, kKeywords.size()> keyword_names;  // interned, as in most calls

Options& OptionsIn(PyObject* self) { return reinterpret_cast<OptionsObject*>(self)->options; }

const Keyword& FindKeyword(PyObject* name) {
  auto found = std::ranges::find(keyword_names, name);
  if (found == keyword_names.end()) {
    found = std::ranges::find_if(
        keyword_names, [&](PyObject* each) { return PyUnicode_Compare(each, name) == 0; });
  }
  if (found != keyword_names.end()) return kKeywords[found - keyword_names.begin()];
  throw py::type_error(fmt::format("Options() got an unexpected keyword argument '{}'",
                                   static_cast<std::string>(py::str(name))));
}

void SetKeyword(Options& options, const Keyword& keyword, PyObject* value) {
  if (keyword.set(options, value)) return;
  const auto text = static_cast<std::string>(py::repr(value));
  if (keyword.expected == nullptr) {
    Raise(Error(StatusCode::kInvalidArgument,
                "op={} is invalid; expected Average, Sum, Adasum, Min, Max or Product", text));
  }
  Raise(Error(StatusCode::kInvalidArgument, "{}: {}={} is not {}", ToString(options.params.kind),
              keyword.public_name, text, keyword.expected));
}

// Every operation constructs Options. With pybind11, the keywords took a third of a small call.
PyObject* MakeOptions(PyObject*, PyObject* const* args, std::size_t count, PyObject* names) {
  return Guarded([&] {
    std::int32_t kind = 0;
    if (PyVectorcall_NARGS(count) != 1 || !FromPython(kind, args[0]) || kind < 0 ||
        kind >= kOpKindCount) {
      throw py::type_error("Options() takes the operation kind");
    }
    Options options;
    options.params.kind = static_cast<OpKind>(kind);
    for (Py_ssize_t i = 0; names != nullptr && i < PyTuple_GET_SIZE(names); ++i) {
      SetKeyword(options, FindKeyword(PyTuple_GET_ITEM(names, i)), args[1 + i]);
    }
    PyObject* const self = options_type->tp_alloc(options_type, 0);
    if (self != nullptr) std::construct_at(&OptionsIn(self), std::move(options));
    return self;
  });
}

void DestroyOptions(PyObject* self) {
  std::destroy_at(&OptionsIn(self));
  options_type->tp_free(self);
  Py_DECREF(options_type);
}

PyObject* GetKeyword(PyObject* self, void* keyword) {
  return Guarded(
      [&] { return static_cast<const Keyword*>(keyword)->get(OptionsIn(self)).release().ptr(); });
}

PyObject* GetKind(PyObject* self, void*) {
  return PyLong_FromLong(static_cast<long>(OptionsIn(self).params.kind));
}

}  // namespace

void AddOptionsType(py::module_& module) {
  static std::array<PyGetSetDef, kKeywords.size() + 2> attributes{};  // ends with a sentinel
  attributes[0] = {.name = "kind", .get = GetKind};
  for (std::size_t i = 0; i < kKeywords.size(); ++i) {
    const Keyword& keyword = kKeywords[i];
    keyword_names[i] = PyUnicode_InternFromString(keyword.name);
    attributes[i + 1] = {
        .name = keyword.name, .get = GetKeyword, .closure = const_cast<Keyword*>(&keyword)};
  }
  static PyType_Slot slots[] = {{Py_tp_dealloc, reinterpret_cast<void*>(DestroyOptions)},
                                {Py_tp_getset, attributes.data()},
                                {0, nullptr}};
  options_type = MakeType<OptionsObject>("hora._core.Options", slots);
  options_type->tp_vectorcall = MakeOptions;
  module.add_object("Options", reinterpret_cast<PyObject*>(options_type));
}

const Options& OptionsOf(py::handle object) {
  if (Py_TYPE(object.ptr()) == options_type) return OptionsIn(object.ptr());
  throw py::type_error(
      fmt::format("an operation needs Options, not {}", Py_TYPE(object.ptr())->tp_name));
}

Compression CompressionOf(const py::object& params) {
  Compression compression;
  if (!FromPython(compression, params.ptr())) throw py::value_error("invalid codec parameters");
  return compression;
}

}  // namespace hora::bindings
