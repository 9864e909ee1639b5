#include "hora/bindings/ops/submit.h"

#include <map>
#include <tuple>
#include <utility>

#include "hora/base/format.h"
#include "hora/bindings/ops/bound_handle.h"
#include "hora/bindings/ops/calling_thread.h"
#include "hora/bindings/ops/engine_registry.h"
#include "hora/bindings/tensor/cuda_callbacks.h"
#include "hora/bindings/tensor/tensor_access.h"
#include "hora/engine/fill_request.h"
#include "hora/engine/name_ring.h"
#include "hora/negotiation/error_format.h"

namespace hora::bindings {
namespace {

// Requires the GIL. The order among racing threads is unspecified.
auto& NameRings() {
  using Key = std::tuple<int, OpKind, std::string_view>;
  static auto* rings = new std::map<Key, std::shared_ptr<NameRing>>();
  return *rings;
}

std::shared_ptr<NameRing> NameRingOf(int process_set, OpKind kind, std::string_view tag) {
  std::shared_ptr<NameRing>& ring = NameRings()[{process_set, kind, tag}];
  if (ring == nullptr) ring = std::make_shared<NameRing>(ToString(kind), tag);
  return ring;
}

// Records entry.ready on the current stream. One event covers all tensors of the operation.
Result<std::shared_ptr<StreamSync>> BeginStreamSync(const SubmitArgs& args, TensorEntry& entry) {
  pybind11::handle tensor = args.operand;
  if (tensor && PyTuple_Check(tensor.ptr())) tensor = PyTuple_GET_ITEM(tensor.ptr(), 0);
  const std::shared_ptr<Engine> engine = EngineOf(args.options.process_set);
  return StreamSync::Begin(engine->device(), entry.request.params.device.index,
                           tensor ? StreamQueryOf(tensor) : StreamQueryOfPyTorch(), entry.ready);
}

LaunchNeeds LaunchNeedsOfPyTorch() {
  const pybind11::object& query = GetCudaCallbacks().launch_needs;
  if (!query || query.is_none()) return {.order = true};
  const auto [fixed_rounding, order] = query().cast<std::pair<bool, bool>>();
  return {fixed_rounding, order};
}

Status InOperation(const Request& request, const Status& error) {
  return Error(error, "{}: {}", OpText(request), error.message());
}

}  // namespace

Result<Submission> SubmitOperation(ProcessSet& set, TensorEntry&& entry, const SubmitArgs& args) {
  RecordCallingThread();
  Request& request = entry.request;
  const OpKind kind = request.params.kind;
  std::optional<AutoName> auto_name;
  if (!args.auto_name_tag.empty()) {
    request.name =
        auto_name.emplace(NameRingOf(args.options.process_set, kind, args.auto_name_tag)).text();
  }
  const TensorView& first = args.has_input ? entry.input : entry.output;
  if (const Status status = FillRequest(set, first, args.options.splits, entry); !status.ok()) {
    return Fail(InOperation(request, status));
  }
  Submission submission;
  if (request.params.device.type == DeviceType::kCuda) [[unlikely]] {
    Result<std::shared_ptr<StreamSync>> stream_sync = BeginStreamSync(args, entry);
    if (!stream_sync) return Fail(InOperation(request, stream_sync.error()));
    submission.stream_sync = std::move(*stream_sync);
    request.needs = LaunchNeedsOfPyTorch();
  }
  if (args.range != nullptr && ProfilerRange::IsRecorded()) [[unlikely]] {
    args.range->emplace(fmt::format("{}{}", ToString(kind), args.will_wait ? "" : "_async"),
                        request.name);
  }
  submission.handle = std::make_shared<Handle>(request.name);
  submission.handle->set_has_generated_name(auto_name.has_value());
  submission.handle->set_expects_more(args.expects_more);
  submission.handle->times().is_speculative = !args.will_wait && SpeculativeScope::is_active();
  entry.handle = submission.handle;
  if (entry.call.number != 0) {
    OperationTimes& times = entry.handle->times();
    times.is_recorded = true;
    times.created = Now();
  }
  if (Status status = set.Submit(std::move(entry), args.will_wait); !status.ok()) {
    return Fail(std::move(status));
  }
  if (auto_name) auto_name->Commit();
  return submission;
}

void ResetAutoNames(std::optional<int> process_set) {
  std::erase_if(NameRings(), [&](const auto& entry) {
    return !process_set || std::get<0>(entry.first) == *process_set;
  });
}

}  // namespace hora::bindings
