#include "hora/bindings/c10d/group_calls.h"

#include <string>
#include <utility>
#include <vector>

#include "hora/base/format.h"
#include "hora/bindings/ops/engine_registry.h"
#include "hora/bindings/python/exceptions.h"

namespace hora::bindings::c10d {

namespace py = pybind11;

namespace {

// The collectives of one call. The last of them completes after all earlier collectives.
class CollectiveOperation final : public Operation {
 public:
  CollectiveOperation(std::shared_ptr<CollectiveQueue> queue, std::uint64_t last,
                      std::vector<std::uint64_t> earlier = {})
      : queue_(std::move(queue)), last_(last), earlier_(std::move(earlier)) {}

  void Wait(std::optional<double> timeout_s) override {
    for (const std::uint64_t number : earlier_) queue_->Wait(number, timeout_s);
    queue_->Wait(last_, timeout_s);
  }
  bool Advance(TimePoint deadline) override { return queue_->Advance(last_, deadline); }
  bool Poll() override { return queue_->Poll(last_); }

 private:
  const std::shared_ptr<CollectiveQueue> queue_;
  const std::uint64_t last_;
  const std::vector<std::uint64_t> earlier_;
};

// Appends the tensors of a tensor, a list, or a list of lists.
void AppendTensors(py::handle operand, py::list& tensors) {
  if (!PyList_Check(operand.ptr()) && !PyTuple_Check(operand.ptr())) return tensors.append(operand);
  for (Py_ssize_t i = 0; i < PySequence_Fast_GET_SIZE(operand.ptr()); ++i) {
    AppendTensors(PySequence_Fast_GET_ITEM(operand.ptr(), i), tensors);
  }
}

std::int32_t ReadInteger(const Method& method, const char* role, py::handle value) try {
  return value.cast<std::int32_t>();
} catch (const py::cast_error&) {
  throw py::type_error(fmt::format("{}: the {} {} is not a 32-bit integer", method.call, role,
                                   static_cast<std::string>(py::repr(value))));
}

}  // namespace

GroupCalls::GroupCalls(int group, double timeout_s, Works works)
    : group_(group),
      works_(std::move(works)),
      init_work_(works_.type.attr("__init__")),
      collectives_(
          std::make_shared<CollectiveQueue>(group, works_.completions.attr("runs_inline"))),
      p2p_(std::make_shared<PointToPoint>(group, timeout_s)) {}

py::object GroupCalls::Call(PyObject* name, PyObject* arguments, const Staging& staging) {
  const Method* method = FindMethod(name);
  if (method == nullptr || !HasOperandsOf(*method, arguments)) return py::none();
  const bool is_collective = method->plan != nullptr;
  if (is_collective && staging.method == nullptr && collectives_->NeedsOrderingInPython()) {
    return py::none();
  }
  Started started;
  switch (method->kind) {
    case Method::Kind::kCollective:
      started = StartCollective(*method, arguments, staging);
      break;
    case Method::Kind::kCoalesced:
      started = StartCoalesced(*method, arguments);
      break;
    case Method::Kind::kSend:
    case Method::Kind::kReceive:
      started = StartMessage(*method, arguments, staging);
      break;
    case Method::Kind::kStagedOnly:
      break;
  }
  if (started.is_done) return works_.done;
  if (started.operation == nullptr) return py::none();
  return MakeWork(*method, name, arguments, std::move(started));
}

GroupCalls::Started GroupCalls::StartCollective(const Method& method, PyObject* arguments,
                                                const Staging& staging) {
  const Method& original = staging.method == nullptr ? method : *staging.method;
  std::shared_ptr<ProcessSet> set = SetOrRaise(group_);
  CallPlan plan;
  if (!PlanCall(method, original.call, arguments, *set, plan)) return {};
  if (staging.signature) plan.entry.request.params.call = staging.signature.cast<std::string>();
  const std::uint64_t number = collectives_->Start(std::move(set), original, plan, staging.finish);
  // The Work of a staged call reports the error of `finish`, even if the call is synchronous.
  if (number == 0 && !staging.finish) return {.is_done = true};
  return {std::make_unique<CollectiveOperation>(collectives_, number), number};
}

// Starts an asynchronous collective for each pair of output and input. The engine fuses them.
GroupCalls::Started GroupCalls::StartCoalesced(const Method& method, PyObject* arguments) {
  if (!PyList_Check(PyTuple_GET_ITEM(arguments, 1))) return {};
  const auto given = py::reinterpret_borrow<py::tuple>(arguments);
  const py::tuple outputs(given[0]), inputs(given[1]);
  if (inputs.empty() || inputs.size() != outputs.size()) return {};
  const std::shared_ptr<ProcessSet> set = SetOrRaise(group_);
  std::vector<CallPlan> plans(inputs.size());
  for (std::size_t i = 0; i < plans.size(); ++i) {
    const py::tuple pair = py::make_tuple(outputs[i], inputs[i], given[2]);
    if (!PlanCall(method, method.call, pair.ptr(), *set, plans[i])) return {};
  }
  if (PairsConflict(plans)) return {};
  // Must equal the signature in staging.py, because other ranks may stage the same call.
  const std::string signature = fmt::format("{}({} tensors)", method.name, plans.size());
  std::vector<std::uint64_t> numbers;
  for (CallPlan& plan : plans) {
    plan.is_async = true;
    plan.entry.request.params.call = signature;
    numbers.push_back(collectives_->Start(set, method, plan, py::object()));
  }
  const std::uint64_t last = numbers.back();
  numbers.pop_back();
  return {std::make_unique<CollectiveOperation>(collectives_, last, std::move(numbers)), last};
}

// The arguments are (tensors, peer, tag), or (tensors, tag) for a receive from any rank.
GroupCalls::Started GroupCalls::StartMessage(const Method& method, PyObject* arguments,
                                             const Staging& staging) {
  PyObject* const tensors = PyTuple_GET_ITEM(arguments, 0);
  if (PyList_GET_SIZE(tensors) != 1) return {};
  const auto tensor = py::reinterpret_borrow<py::object>(PyList_GET_ITEM(tensors, 0));
  const Py_ssize_t last = method.argument_count - 1;
  const Route route{
      .is_send = method.kind == Method::Kind::kSend,
      .peer = last == 1 ? -1 : ReadInteger(method, "rank", PyTuple_GET_ITEM(arguments, 1)),
      .tag = ReadInteger(method, "tag", PyTuple_GET_ITEM(arguments, last))};
  return {p2p_->Start(route, tensor, staging.finish)};
}

// Bypasses pybind11's metaclass, which takes as long as the constructor.
py::object GroupCalls::MakeWork(const Method& method, PyObject* name, PyObject* arguments,
                                Started started) const {
  static PyObject* const kNoArguments = PyTuple_New(0);
  static PyObject* const kOperation = PyUnicode_InternFromString("_operation");
  static PyObject* const kCompletions = PyUnicode_InternFromString("_completions");
  static PyObject* const kOutputs = PyUnicode_InternFromString("_outputs");
  static PyObject* const kNumber = PyUnicode_InternFromString("_number");
  static PyObject* const kMethod = PyUnicode_InternFromString("method");
  auto* const type = reinterpret_cast<PyTypeObject*>(works_.type.ptr());
  const py::object work = StealOrRaise(type->tp_new(type, kNoArguments, nullptr));
  StealOrRaise(PyObject_CallOneArg(init_work_.ptr(), work.ptr()));
  py::list outputs;
  if (method.argument_count > 1) AppendTensors(PyTuple_GET_ITEM(arguments, 0), outputs);
  const bool is_message = method.plan == nullptr;
  py::setattr(work, kOperation, MakeOperationObject(std::move(started.operation)));
  py::setattr(work, kCompletions, is_message ? works_.p2p_completions : works_.completions);
  py::setattr(work, kOutputs, outputs);
  py::setattr(work, kNumber, py::int_(started.number));
  py::setattr(work, kMethod, name);
  return work;
}

}  // namespace hora::bindings::c10d
