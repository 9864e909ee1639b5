#include "hora/bindings/ops/make_request.h"

#include "hora/base/format.h"
#include "hora/base/result.h"

namespace hora::bindings {
namespace {

// The error names the rank and those that are in the set. In the global set, the engine itself
// refuses what is no rank.
Result<int> PlaceOfRoot(int root_rank, const ProcessSet& set) {
  const int place = set.names().GroupRankOf(root_rank);
  if (place >= 0 || set.names().is_global()) return place;
  return Fail(Error(StatusCode::kInvalidArgument,
                    "root_rank {} is not in process set {} (ranks {})", root_rank, set.id(),
                    StrJoin(set.names().global_ranks())));
}

// Every rank may bring another number of rows, so they are no part of what must be equal.
void TakeRows(Request& request, bool negotiated) {
  const auto take = [&](Shape& shape) {
    if (shape.rank() == 0) return;  // an error soon
    if (negotiated) request.first_dims.push_back(shape.dim(0));
    shape = shape.WithFirstDim(0);
  };
  take(request.params.shape);
  for (TensorSpec& spec : request.params.rest) take(spec.shape);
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

}  // namespace

Status Describe(const Options& options, const ProcessSet& set, const TensorView& described,
                TensorEntry& entry) {
  OpParams& params = entry.request.params;
  params.dtype = described.dtype;
  params.device = described.device;
  params.shape = described.shape;
  if (params.kind == OpKind::kBroadcast) {
    Result<int> place = PlaceOfRoot(params.root_rank, set);
    if (!place) return std::move(place.error());
    params.root_rank = *place;
  } else if (params.kind == OpKind::kAllgather) {
    TakeRows(entry.request, /*negotiated=*/true);
  } else if (params.kind == OpKind::kAlltoall) {
    Result<std::vector<std::int64_t>> splits = SplitsOf(options, entry.input.shape, set.size());
    if (!splits) return std::move(splits.error());
    entry.splits = std::move(*splits);
    TakeRows(entry.request, /*negotiated=*/false);
  }
  return Status::Ok();
}

}  // namespace hora::bindings
