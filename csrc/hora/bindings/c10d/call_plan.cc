#include "hora/bindings/c10d/call_plan.h"

#include <datetime.h>
#include <pybind11/stl.h>

#include <algorithm>
#include <array>
#include <chrono>
#include <functional>
#include <numeric>
#include <span>
#include <utility>

#include "hora/base/format.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/tensor/tensor_access.h"
#include "hora/bindings/tensor/torch_callbacks.h"
#include "hora/queue/footprint.h"

namespace hora::bindings::c10d {

namespace py = pybind11;

namespace {

using Views = std::vector<TensorView>;
using Parts = std::vector<std::span<std::byte>>;
using Counts = std::vector<std::int64_t>;

// The values of PyTorch's RedOpType, which a ReduceOp returns as its hash.
constexpr std::array kTorchOps = {ReduceOp::kSum,       ReduceOp::kAverage,   ReduceOp::kProduct,
                                  ReduceOp::kMin,       ReduceOp::kMax,       ReduceOp::kBitwiseAnd,
                                  ReduceOp::kBitwiseOr, ReduceOp::kBitwiseXor};
constexpr Py_hash_t kPremulSum = 8;

std::int64_t CountOf(const TensorView& view) { return view.shape.num_elements(); }

TensorView Flat(const TensorView& view, std::int64_t count) {
  return {.data = view.data, .dtype = view.dtype, .device = view.device, .shape = Shape{count}};
}
TensorView Flat(const TensorView& view) { return Flat(view, CountOf(view)); }

Parts PartsOf(const Views& views) {
  Parts parts;
  parts.reserve(views.size());
  for (const TensorView& view : views) parts.push_back(view.bytes());
  return parts;
}

// Returns consecutive parts of `view` with `counts` elements.
Parts PartsOf(const TensorView& view, const Counts& counts) {
  Parts parts;
  parts.reserve(counts.size());
  std::byte* next = view.data;
  for (const std::int64_t count : counts) {
    next += parts.emplace_back(next, static_cast<std::size_t>(count) * SizeOf(view.dtype)).size();
  }
  return parts;
}

bool Overlap(std::span<std::byte> a, std::span<std::byte> b) {
  const std::less<> precedes;
  return !a.empty() && !b.empty() && precedes(a.data(), b.data() + b.size()) &&
         precedes(b.data(), a.data() + a.size());
}

// The engine writes the outputs of one operation in no fixed order.
bool OutputsOverlap(const Views& outputs) {
  if (outputs.size() < 2) return false;
  std::vector<Footprint::Range> ranges;
  ranges.reserve(outputs.size());
  for (const TensorView& view : outputs) {
    ranges.push_back(Footprint::Range::Of(view.bytes(), /*is_written=*/true));
  }
  return Footprint(std::move(ranges)).ConflictsWithItself();
}

}  // namespace

// Plans one call. Each public method implements a Method and returns like PlanCall.
class Planner {
 public:
  Planner(const char* call, PyObject* arguments, const ProcessSet& set, CallPlan& plan)
      : call_(call),
        arguments_(arguments),
        set_(set),
        size_(static_cast<std::size_t>(set.size())),
        plan_(plan),
        entry_(plan.entry),
        params_(plan.entry.request.params) {}

  // Returns false if the last argument is not an options object.
  bool ReadIsAsync() {
    static PyObject* const kAsync = PyUnicode_InternFromString("asyncOp");
    const py::object is_async = py::getattr(OptionsObject(), kAsync, py::handle());
    plan_.is_async = is_async.ptr() != Py_False;
    return static_cast<bool>(is_async);
  }

  void ReadTimeout() {
    static PyObject* const kTimeout = PyUnicode_InternFromString("timeout");
    if (PyDateTimeAPI == nullptr) PyDateTime_IMPORT;
    const py::object timeout = Option(kTimeout);
    PyObject* const delta = timeout.ptr();
    if (!PyDelta_Check(delta) || PyDateTime_DELTA_GET_DAYS(delta) < 0) return;  // -1 ms: not set
    const auto days = std::chrono::days(PyDateTime_DELTA_GET_DAYS(delta));
    entry_.request.timeout = std::min(days, std::chrono::floor<std::chrono::days>(kNever)) +
                             std::chrono::seconds(PyDateTime_DELTA_GET_SECONDS(delta)) +
                             std::chrono::microseconds(PyDateTime_DELTA_GET_MICROSECONDS(delta));
  }

  bool Allreduce() { return PyObject_Length(Argument(0).ptr()) == 1 && AllreduceCoalesced(); }

  bool AllreduceCoalesced() {
    if (!ReadReduceOp() || !ReadInPlace(OpKind::kAllreduce)) return false;
    for (const TensorView& view : std::span(plan_.inputs).subspan(1)) {
      const TensorPair& pair = entry_.rest.emplace_back(TensorPair{Flat(view), Flat(view)});
      params_.rest.push_back({view.dtype, pair.input.shape});
    }
    return true;
  }

  // Within a host, runs as an allreduce whose result the other ranks discard.
  bool Reduce() {
    const py::object tensor = OnlyItem(0);
    const int root = ReadRoot();
    if (!ReadReduceOp() || !ReadInPlace(OpKind::kAllreduce)) return false;
    AddRootToCall(root, /*flows_to_root=*/true);
    if (root == set_.rank()) return true;
    plan_.output_tensors = GetTorchCallbacks().empty_like(tensor);
    if (!ReadTensor(plan_.output_tensors, entry_.output, Layouts::kRowMajor, /*is_new=*/true))
      return false;
    entry_.output = Flat(entry_.output);
    return true;
  }

  bool Broadcast() {
    params_.root_rank = set_.global_ranks().Of(ReadRoot());
    return PyObject_Length(Argument(0).ptr()) == 1 && ReadInPlace(OpKind::kBroadcast);
  }

  bool Allgather() {
    if (PyObject_Length(Argument(1).ptr()) != 1) return false;
    if (!Read(PerRank(OnlyItem(0), "output"), OnlyItem(1))) return false;
    return PlanAllgather(PartsOf(plan_.outputs));
  }

  bool AllgatherSingle() {
    if (!Read(Argument(0), Argument(1))) return false;
    CheckWhole(plan_.outputs[0], plan_.inputs[0]);
    return PlanAllgather(PartsOf(plan_.outputs[0], Counts(size_, CountOf(plan_.inputs[0]))));
  }

  // The engine allocates the output.
  bool AllgatherUnsized() { return Read(py::none(), Argument(0)) && PlanAllgather({}); }

  bool ReduceScatter() {
    if (!Read(OnlyItem(0), PerRank(OnlyItem(1), "input"))) return false;
    const std::int64_t count = CountOf(plan_.outputs[0]);
    const std::int64_t own = CountOf(plan_.inputs[static_cast<std::size_t>(set_.rank())]);
    if (own != count) {
      Reject("the output has {} elements, but the input for this rank has {}", count, own);
    }
    const auto is_even = [&](const TensorView& view) { return CountOf(view) == count; };
    if (!std::ranges::all_of(plan_.inputs, is_even)) return false;
    entry_.input_parts = PartsOf(plan_.inputs);
    return PlanReduceScatter();
  }

  bool ReduceScatterSingle() {
    if (!Read(Argument(0), Argument(1))) return false;
    CheckWhole(plan_.inputs[0], plan_.outputs[0]);
    return PlanReduceScatter();
  }

  bool Alltoall() {
    return Read(PerRank(Argument(0), "output"), PerRank(Argument(1), "input")) &&
           PlanAlltoall(PartsOf(plan_.outputs), PartsOf(plan_.inputs));
  }

  bool AlltoallSingle() {
    return Read(Argument(0), Argument(1)) &&
           PlanAlltoall(Split(plan_.outputs[0], Argument(2), "output"),
                        Split(plan_.inputs[0], Argument(3), "input"));
  }

  bool Gather() {
    const int root = ReadRoot();
    const bool is_root = root == set_.rank();
    if (!Read(is_root ? PerRank(OnlyItem(0), "output") : py::none(), OnlyItem(1))) return false;
    AddRootToCall(root, /*flows_to_root=*/true);
    return PlanAlltoall(is_root ? PartsOf(plan_.outputs) : Parts(size_),
                        OnlyFor(root, plan_.inputs[0]));
  }

  bool Scatter() {
    const int root = ReadRoot();
    const bool is_root = root == set_.rank();
    if (!Read(OnlyItem(0), is_root ? PerRank(OnlyItem(1), "input") : py::none())) return false;
    AddRootToCall(root, /*flows_to_root=*/false);
    return PlanAlltoall(OnlyFor(root, plan_.outputs[0]),
                        is_root ? PartsOf(plan_.inputs) : Parts(size_));
  }

  bool Barrier() {
    params_.kind = OpKind::kBarrier;
    return true;
  }

 private:
  template <class... Args>
  [[noreturn]] void Reject(fmt::format_string<Args...> format, Args&&... args) const {
    Raise(Error(StatusCode::kInvalidArgument, "{}: {}", call_,
                fmt::format(format, std::forward<Args>(args)...)));
  }

  py::object Argument(Py_ssize_t index) const {
    return py::reinterpret_borrow<py::object>(PyTuple_GET_ITEM(arguments_, index));
  }

  PyObject* OptionsObject() const {
    return PyTuple_GET_ITEM(arguments_, PyTuple_GET_SIZE(arguments_) - 1);
  }

  py::object Option(PyObject* name) const {
    return StealOrRaise(PyObject_GetAttr(OptionsObject(), name));
  }

  // Returns the item of a list argument that PyTorch once used for several GPUs of a process.
  py::object OnlyItem(Py_ssize_t index) const {
    const py::tuple items(Argument(index));
    if (items.size() != 1) {
      Reject("argument {} is a list of {} items; pass a list of one", index + 1, items.size());
    }
    return items[0];
  }

  py::object PerRank(const py::object& list, const char* role) const {
    py::tuple tensors(list);
    if (tensors.size() != size_) {
      Reject("the {} list has {} tensors; pass one for each of {} ranks", role, tensors.size(),
             size_);
    }
    return tensors;
  }

  int ReadRoot() const {
    static PyObject* const kRoot = PyUnicode_InternFromString("rootRank");
    const auto root = Option(kRoot).cast<std::int64_t>();
    if (root < 0 || root >= set_.size()) {
      Reject("invalid root rank {}; the group has ranks 0 to {}", root, set_.size() - 1);
    }
    return static_cast<int>(root);
  }

  void AddRootToCall(int root, bool flows_to_root) {
    params_.call += fmt::format("(root={})", set_.global_ranks().Of(root));
    entry_.call = {.root = root, .flows_to_root = flows_to_root};
  }

  bool ReadReduceOp() {
    static PyObject* const kReduceOp = PyUnicode_InternFromString("reduceOp");
    const py::object op = Option(kReduceOp);
    const Py_hash_t type = py::hash(op);
    if (type == kPremulSum) {
      params_.prescale = py::float_(op.attr("__getstate__")()[py::int_(1)]);
      return true;
    }
    if (type < 0 || type >= std::ssize(kTorchOps)) return false;
    params_.reduce_op = kTorchOps[static_cast<std::size_t>(type)];
    return true;
  }

  static bool ReadViews(const py::object& tensors, Views& views) {
    if (tensors.is_none()) return true;
    if (!PyTuple_Check(tensors.ptr())) return ReadTensor(tensors, views.emplace_back());
    views.reserve(py::len(tensors));
    for (const py::handle tensor : py::reinterpret_borrow<py::tuple>(tensors)) {
      if (!ReadTensor(tensor, views.emplace_back())) return false;
    }
    return true;
  }

  bool ReadInPlace(OpKind kind) {
    plan_.input_tensors = plan_.output_tensors = py::tuple(Argument(0));
    if (!ReadViews(plan_.input_tensors, plan_.inputs)) return false;
    if (plan_.inputs.empty()) Reject("the list of tensors is empty");
    plan_.is_in_place = true;
    params_.kind = kind;
    entry_.input = entry_.output = Flat(plan_.inputs[0]);
    return !OutputsOverlap(plan_.inputs);
  }

  // Each argument is None, a tensor, or a tuple of tensors.
  bool Read(py::object outputs, py::object inputs) {
    plan_.output_tensors = std::move(outputs);
    plan_.input_tensors = std::move(inputs);
    if (!ReadViews(plan_.output_tensors, plan_.outputs) ||
        !ReadViews(plan_.input_tensors, plan_.inputs)) {
      return false;
    }
    const TensorView& first = FirstTensor();
    for (const Views* views : {&plan_.inputs, &plan_.outputs}) {
      for (const TensorView& view : *views) {
        if (view.dtype == first.dtype && view.device == first.device) continue;
        Reject("dtype or device mismatch: {} on {}, and {} on {}. Pass one dtype on one device",
               ToString(first.dtype), first.device.ToString(), ToString(view.dtype),
               view.device.ToString());
      }
    }
    return !OutputsOverlap(plan_.outputs);
  }

  const TensorView& FirstTensor() const {
    return plan_.inputs.empty() ? plan_.outputs.at(0) : plan_.inputs[0];
  }

  void CheckWhole(const TensorView& whole, const TensorView& part) const {
    const std::int64_t needed = CountOf(part) * set_.size();
    if (CountOf(whole) == needed) return;
    Reject(
        "size mismatch: the full tensor has {} elements of {}, but {} ranks with {} elements each "
        "need {}",
        CountOf(whole), ToString(whole.dtype), size_, CountOf(part), needed);
  }

  // Returns the parts of `view` with `split_sizes` rows, or equal parts if that list is empty.
  Parts Split(const TensorView& view, const py::object& split_sizes, const char* role) const {
    if (view.shape.rank() == 0) Reject("the {} has no dimensions; reshape it to [1]", role);
    const std::int64_t rows = view.shape.dim(0);
    Counts counts;
    for (const py::handle size : split_sizes) counts.push_back(size.cast<std::int64_t>());
    if (counts.empty()) {
      if (rows % set_.size() != 0) {
        Reject("{} rows cannot be split evenly among {} ranks; pass {}_split_sizes", rows, size_,
               role);
      }
      counts.assign(size_, rows / set_.size());
    }
    const auto is_in_range = [&](std::int64_t count) { return count >= 0 && count <= rows; };
    if (counts.size() != size_ || !std::ranges::all_of(counts, is_in_range) ||
        std::reduce(counts.begin(), counts.end()) != rows) {
      Reject(
          "{}_split_sizes is [{}]; pass {} non-negative sizes that add up to the {} rows of the {}",
          role, StrJoin(counts), size_, rows, role);
    }
    for (std::int64_t& count : counts) count *= view.shape.elements_per_row();
    return PartsOf(view, counts);
  }

  // Returns empty parts for all ranks except `rank`.
  Parts OnlyFor(int rank, const TensorView& view) const {
    Parts parts(size_);
    parts[static_cast<std::size_t>(rank)] = view.bytes();
    return parts;
  }

  bool OverlapsInput(std::span<std::byte> output) const {
    return std::ranges::any_of(
        plan_.inputs, [&](const TensorView& input) { return Overlap(input.bytes(), output); });
  }

  bool PlanAllgather(Parts outputs) {
    params_.kind = OpKind::kAllgather;
    entry_.input = Flat(plan_.inputs[0]);
    for (std::size_t rank = 0; rank < outputs.size(); ++rank) {
      const bool is_in_place =
          std::cmp_equal(rank, set_.rank()) && outputs[rank].data() == entry_.input.data;
      if (!is_in_place && OverlapsInput(outputs[rank])) return false;
    }
    entry_.output_parts = std::move(outputs);
    return true;
  }

  bool PlanReduceScatter() {
    params_.kind = OpKind::kReducescatter;
    entry_.output = Flat(plan_.outputs[0]);
    entry_.input = Flat(plan_.inputs[0], CountOf(entry_.output) * set_.size());
    return ReadReduceOp() && !OverlapsInput(entry_.output.bytes());
  }

  bool PlanAlltoall(Parts outputs, Parts inputs) {
    if (std::ranges::any_of(outputs, [&](auto output) { return OverlapsInput(output); })) {
      return false;
    }
    Counts& counts = plan_.options.splits.emplace();
    counts.reserve(size_);
    for (const std::span<std::byte> input : inputs) {
      counts.push_back(static_cast<std::int64_t>(input.size() / SizeOf(FirstTensor().dtype)));
    }
    params_.kind = OpKind::kAlltoall;
    entry_.input = Flat(FirstTensor(), std::reduce(counts.begin(), counts.end()));
    entry_.input_parts = std::move(inputs);
    entry_.output_parts = std::move(outputs);
    return true;
  }

  const char* const call_;
  PyObject* const arguments_;
  const ProcessSet& set_;
  const std::size_t size_;
  CallPlan& plan_;
  TensorEntry& entry_;
  OpParams& params_;
};

const Method* FindMethod(PyObject* name) {
  using enum Method::Kind;
  static constexpr std::array<Method, 21> kMethods = {{
      {"allreduce", "all_reduce", "all_reduce", 2, true, &Planner::Allreduce},
      {"allreduce_coalesced", "all_reduce_coalesced", "all_reduce", 2, true,
       &Planner::AllreduceCoalesced},
      {"reduce", "reduce", "reduce", 2, true, &Planner::Reduce},
      {"broadcast", "broadcast", "broadcast", 2, true, &Planner::Broadcast},
      {"allgather", "all_gather", "all_gather", 3, true, &Planner::Allgather},
      {"allgather_coalesced", "all_gather_coalesced", "all_gather", 3, true, nullptr, kStagedOnly},
      {"all_gather_single", "all_gather_into_tensor", "all_gather", 3, false,
       &Planner::AllgatherSingle},
      {"all_gather_single_coalesced", "all_gather_into_tensor", "all_gather", 3, true,
       &Planner::AllgatherSingle, kCoalesced},
      {"allgather_unsized", "all_gather", "all_gather", 2, false, &Planner::AllgatherUnsized},
      {"reduce_scatter", "reduce_scatter", "reduce_scatter", 3, true, &Planner::ReduceScatter},
      {"reduce_scatter_single", "reduce_scatter_tensor", "reduce_scatter", 3, false,
       &Planner::ReduceScatterSingle},
      {"reduce_scatter_single_coalesced", "reduce_scatter_tensor", "reduce_scatter", 3, true,
       &Planner::ReduceScatterSingle, kCoalesced},
      {"alltoall", "all_to_all", "all_to_all", 3, true, &Planner::Alltoall},
      {"all_to_all_single", "all_to_all_single", "all_to_all", 5, false, &Planner::AlltoallSingle},
      {"gather", "gather", "gather", 3, true, &Planner::Gather},
      {"gather_single", "gather_single", "gather", 3, false, nullptr, kStagedOnly},
      {"scatter", "scatter", "scatter", 3, true, &Planner::Scatter},
      {"barrier", "barrier", "barrier", 1, false, &Planner::Barrier},
      {"send", "send", "send", 3, true, nullptr, kSend},
      {"recv", "recv", "recv", 3, true, nullptr, kReceive},
      {"recv_anysource", "recv", "recv", 2, true, nullptr, kReceive},
  }};
  static const auto kNames = [] {
    std::array<PyObject*, kMethods.size()> names{};
    for (std::size_t i = 0; i < names.size(); ++i) {
      names[i] = PyUnicode_InternFromString(kMethods[i].name);
    }
    return names;
  }();
  // Python interns string literals, so the first search usually succeeds.
  auto found = std::ranges::find(kNames, name);
  if (found == kNames.end() && !(PyUnicode_Check(name) && PyUnicode_CHECK_INTERNED(name))) {
    found = std::ranges::find_if(kNames,
                                 [&](py::handle known) { return known.equal(py::handle(name)); });
  }
  return found == kNames.end() ? nullptr
                               : &kMethods[static_cast<std::size_t>(found - kNames.begin())];
}

bool HasOperandsOf(const Method& method, PyObject* arguments) {
  return PyTuple_Check(arguments) && PyTuple_GET_SIZE(arguments) == method.argument_count &&
         (!method.takes_list || PyList_Check(PyTuple_GET_ITEM(arguments, 0)));
}

bool PlanCall(const Method& method, const char* call, PyObject* arguments, const ProcessSet& set,
              CallPlan& plan) {
  plan.entry.request.params.call = method.family;
  Planner planner(call, arguments, set, plan);
  const bool is_planned = planner.ReadIsAsync() && (planner.*method.plan)();
  if (PyErr_Occurred() != nullptr) throw py::error_already_set();  // an argument has no length
  if (is_planned) planner.ReadTimeout();
  return is_planned;
}

bool PairsConflict(std::span<const CallPlan> pairs) {
  std::vector<Footprint::Range> ranges;
  ranges.reserve(2 * pairs.size());
  for (const CallPlan& pair : pairs) {
    const std::span<std::byte> output = pair.outputs[0].bytes(), input = pair.inputs[0].bytes();
    ranges.push_back(Footprint::Range::Of(output, /*is_written=*/true));
    // The input of an in-place allgather is a part of its output.
    if (Overlap(input, output)) continue;
    ranges.push_back(Footprint::Range::Of(input, /*is_written=*/false));
  }
  return Footprint(std::move(ranges)).ConflictsWithItself();
}

}  // namespace hora::bindings::c10d
