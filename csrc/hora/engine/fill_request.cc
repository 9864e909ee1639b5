#include "hora/engine/fill_request.h"

#include <utility>

#include "hora/base/format.h"
#include "hora/engine/lanes/alltoall_splits.h"

namespace hora {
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

Result<std::vector<std::int64_t>> EvenSplits(const Shape& shape, int size) {
  const std::int64_t rows = shape.rank() == 0 ? 0 : shape.dim(0);
  if (rows % size == 0) {
    return std::vector<std::int64_t>(static_cast<std::size_t>(size), rows / size);
  }
  return Fail(Error(StatusCode::kInvalidArgument,
                    "{} rows cannot be split evenly among {} ranks; pass splits", rows, size));
}

}  // namespace

Status FillRequest(const ProcessSet& set, const TensorView& first,
                   const std::optional<std::vector<std::int64_t>>& splits, TensorEntry& entry) {
  OpParams& params = entry.request.params;
  params.dtype = first.dtype;
  params.device = first.device;
  params.shape = first.shape;
  const OpTraits traits = TraitsOf(params.kind);
  if (traits.has_root) {
    Result<int> root = GroupRankOfRoot(params.root_rank, set);
    if (!root) return std::move(root.error());
    params.root_rank = *root;
  }
  if (traits.rows == OpTraits::Rows::kPerTensor) {
    ClearFirstDims(entry.request, /*negotiated=*/true);
  } else if (traits.rows == OpTraits::Rows::kSplits) {
    Result<std::vector<std::int64_t>> rows =
        splits ? *splits : EvenSplits(entry.input.shape, set.size());
    if (!rows) return std::move(rows.error());
    entry.splits = std::move(*rows);
    ClearFirstDims(entry.request, /*negotiated=*/false);
    entry.request.first_dims = NegotiatedSplit(entry.splits);
  }
  return Status::Ok();
}

}  // namespace hora
