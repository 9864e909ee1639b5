#include "hora/bindings/ops/submit.h"

#include <utility>
#include <vector>

#include "hora/base/format.h"
#include "hora/bindings/ops/auto_name.h"
#include "hora/bindings/ops/engine_registry.h"
#include "hora/bindings/python/gil.h"
#include "hora/bindings/tensor/tensor_access.h"
#include "hora/engine/lanes/alltoall_splits.h"
#include "hora/negotiation/error_format.h"

namespace hora::bindings {
namespace {

// Converts a global root rank to a group rank. For the global set, the engine validates the rank.
Result<int> GroupRankOfRoot(int root_rank, const ProcessSet& set) {
  const int root = set.global_ranks().GroupRankOf(root_rank);
  if (root >= 0 || set.global_ranks().is_global()) return root;
  return Fail(Error(StatusCode::kInvalidArgument,
                    "root_rank {} is not in process set {} (ranks {})", root_rank, set.id(),
                    StrJoin(set.global_ranks().ranks())));
}

// Ranks may have different numbers of rows, so the first dimension is removed from the shapes that
// must match.
void ClearFirstDims(Request& request, bool negotiated) {
  const auto clear = [&](Shape& shape) {
    if (shape.rank() == 0) return;  // rejected by the engine
    if (negotiated) request.first_dims.push_back(shape.dim(0));
    shape = shape.WithFirstDim(0);
  };
  clear(request.params.shape);
  for (TensorSpec& spec : request.params.rest) clear(spec.shape);
}

// Without splits, the rows are divided evenly.
Result<std::vector<std::int64_t>> SplitsOf(const Options& options, const Shape& shape, int size) {
  if (options.splits) return *options.splits;
  const std::int64_t rows = shape.rank() == 0 ? 0 : shape.dim(0);
  if (rows % size == 0) {
    return std::vector<std::int64_t>(static_cast<std::size_t>(size), rows / size);
  }
  return Fail(Error(StatusCode::kInvalidArgument,
                    "{} rows cannot be split evenly among {} ranks; pass splits", rows, size));
}

// Sets the fields of the request that depend on the tensors: dtype, device, shapes, rows and
// splits.
Status FillRequest(const Options& options, const ProcessSet& set, const TensorView& first,
                   TensorEntry& entry) {
  OpParams& params = entry.request.params;
  params.dtype = first.dtype;
  params.device = first.device;
  params.shape = first.shape;
  if (params.kind == OpKind::kBroadcast) {
    Result<int> root = GroupRankOfRoot(params.root_rank, set);
    if (!root) return std::move(root.error());
    params.root_rank = *root;
  } else if (params.kind == OpKind::kAllgather) {
    ClearFirstDims(entry.request, /*negotiated=*/true);
  } else if (params.kind == OpKind::kAlltoall) {
    Result<std::vector<std::int64_t>> splits = SplitsOf(options, entry.input.shape, set.size());
    if (!splits) return std::move(splits.error());
    entry.splits = std::move(*splits);
    ClearFirstDims(entry.request, /*negotiated=*/false);
    entry.request.first_dims = NegotiatedSplit(entry.splits);
  }
  return Status::Ok();
}

// Records entry.ready on the current stream. One event covers all tensors of the operation.
Result<std::shared_ptr<StreamSync>> BeginStreamSync(const SubmitArgs& args, TensorEntry& entry) {
  pybind11::handle tensor = args.operand;
  if (tensor && PyTuple_Check(tensor.ptr())) tensor = PyTuple_GET_ITEM(tensor.ptr(), 0);
  const std::shared_ptr<Engine> engine = EngineOf(args.options.process_set);
  return StreamSync::Begin(engine->device(), entry.request.params.device.index,
                           tensor ? StreamQueryOf(tensor) : StreamQueryOfPyTorch(), entry.ready);
}

Status InOperation(const Request& request, const Status& error) {
  return Error(error, "{}: {}", OpText(request.params.kind, request.name), error.message());
}

}  // namespace

Result<Submission> SubmitOperation(ProcessSet& set, TensorEntry&& entry, const SubmitArgs& args) {
  Request& request = entry.request;
  const OpKind kind = request.params.kind;
  std::optional<AutoName> auto_name;
  if (!args.auto_name_tag.empty()) {
    request.name =
        auto_name.emplace(set, args.options.process_set, kind, args.auto_name_tag).text();
  }
  const TensorView& first = args.has_input ? entry.input : entry.output;
  if (const Status status = FillRequest(args.options, set, first, entry); !status.ok()) {
    return Fail(InOperation(request, status));
  }
  Submission submission;
  if (args.may_run_immediately && set.MayRunImmediately(entry)) {
    const GilRelease release;
    if (set.TryRunImmediately(entry, submission.immediate)) return submission;
  }
  if (request.params.device.type == DeviceType::kCuda) [[unlikely]] {
    Result<std::shared_ptr<StreamSync>> stream_sync = BeginStreamSync(args, entry);
    if (!stream_sync) return Fail(InOperation(request, stream_sync.error()));
    submission.stream_sync = std::move(*stream_sync);
  }
  if (args.range != nullptr && ProfilerRange::IsRecorded()) [[unlikely]] {
    args.range->emplace(fmt::format("{}{}", ToString(kind), args.will_wait ? "" : "_async"),
                        request.name);
  }
  submission.handle = std::make_shared<Handle>(request.name);
  entry.handle = submission.handle;
  if (entry.call.number != 0) {
    OperationTimes& times = entry.handle->times();
    const bool has_waited = submission.immediate.created != TimePoint();
    times.is_recorded = true;
    times.created = has_waited ? submission.immediate.created : Now();
    if (has_waited) times.awaited.Set(times.created);
  }
  if (Status status = set.Submit(std::move(entry), args.will_wait); !status.ok()) {
    return Fail(std::move(status));
  }
  if (auto_name) auto_name->Commit(submission.handle);
  return submission;
}

}  // namespace hora::bindings
