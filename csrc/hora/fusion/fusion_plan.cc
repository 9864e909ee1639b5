#include "hora/fusion/fusion_plan.h"

#include <algorithm>
#include <array>
#include <cstdint>
#include <utility>

#include "hora/base/check.h"

namespace hora {
namespace {

using Members = std::span<const Batch::Member>;

// Returns the length of Batch::bytes_per_rank.
std::size_t ByteCounts(OpKind kind, int size) {
  const OpTraits traits = TraitsOf(kind);
  if (traits.rows == OpTraits::Rows::kSplits) return 0;  // the executor determines the sizes
  return traits.input_per_rank || traits.output_per_rank ? static_cast<std::size_t>(size) : 1;
}

// Calls add(rank, bytes) for each rank's part of one tensor, or once with rank 0 if all are equal.
template <class Add>
void ForEachCount(const Response& response, std::uint32_t tensor, int size, Add&& add) {
  const OpParams& params = response.params;
  const Shape& shape = params.shape_of(tensor);
  const std::uint64_t element = SizeOf(params.dtype_of(tensor));
  switch (params.kind) {
    case OpKind::kBarrier:
    case OpKind::kJoin:
    case OpKind::kAlltoall:
      return;
    case OpKind::kAllreduce:
    case OpKind::kBroadcast:
      return add(0, static_cast<std::uint64_t>(shape.num_elements()) * element);
    case OpKind::kAllgather:
    case OpKind::kReducescatter:
      break;
  }
  const std::uint64_t row = static_cast<std::uint64_t>(shape.elements_per_row()) * element;
  const std::size_t tensors = params.tensor_count();
  const bool gathers = TraitsOf(params.kind).rows == OpTraits::Rows::kPerTensor;
  Check(!gathers || response.first_dims.size() == static_cast<std::size_t>(size) * tensors,
        "an allgather response must have the rows of every rank");
  for (int rank = 0; rank < size; ++rank) {
    add(rank, static_cast<std::uint64_t>(RowCountOf(response, tensor, rank, size)) * row);
  }
}

void Append(Batch& batch, Members unit, std::span<const SharedResponse> agreed, int size) {
  batch.members.insert(batch.members.end(), unit.begin(), unit.end());
  for (const Batch::Member& member : unit) {
    ForEachCount(*agreed[member.response], member.tensor, size, [&](int rank, std::uint64_t bytes) {
      batch.bytes_per_rank[static_cast<std::size_t>(rank)] += bytes;
    });
  }
}

// Plans the responses of one agreement.
class Planner {
 public:
  Planner(std::span<const SharedResponse> agreed, int size, std::size_t threshold_bytes)
      : agreed_(agreed), size_(size), threshold_bytes_(threshold_bytes) {}

  std::vector<Batch> Plan() {
    for (std::uint32_t i = 0; i < agreed_.size(); ++i) {
      const OpParams& params = agreed_[i]->params;
      if (!agreed_[i]->error.ok()) continue;
      if (params.rest.empty()) {
        const Batch::Member member{i, 0};
        Place({&member, 1});
      } else {
        PlaceGroup(i);
      }
    }
    return std::move(plan_);
  }

 private:
  // A batch that may still grow.
  struct OpenBatch {
    std::size_t index;  // position in the plan
    std::uint64_t bytes;
  };

  const Response& ResponseOf(const Batch::Member& member) const {
    return *agreed_[member.response];
  }

  // Places the group's tensors of each dtype as one unit, in order of first appearance.
  void PlaceGroup(std::uint32_t response) {
    const OpParams& params = agreed_[response]->params;
    const auto tensors = static_cast<std::uint32_t>(params.tensor_count());
    std::array<bool, kDTypeCount> placed{};
    for (std::uint32_t first = 0; first < tensors; ++first) {
      const DType dtype = params.dtype_of(first);
      if (std::exchange(placed[static_cast<std::size_t>(dtype)], true)) continue;
      unit_.clear();
      for (std::uint32_t tensor = first; tensor < tensors; ++tensor) {
        if (params.dtype_of(tensor) == dtype) unit_.push_back({response, tensor});
      }
      Place(unit_);
    }
  }

  // Returns whether the unit may join `batch`. A broadcast copies bytes, so it ignores the dtype.
  bool Fusable(const Batch& batch, const Batch::Member& first) const {
    const OpParams& a = batch.params;
    const OpParams& b = ResponseOf(first).params;
    return a.kind == b.kind && TraitsOf(a.kind).fuses &&
           (a.dtype == b.dtype_of(first.tensor) || a.kind == OpKind::kBroadcast) &&
           a.reduce_op == b.reduce_op && a.root_rank == b.root_rank && a.prescale == b.prescale &&
           a.postscale == b.postscale && a.compression == b.compression && a.device == b.device &&
           ResponseOf(batch.members.front()).absent == ResponseOf(first).absent;
  }

  void Place(Members unit) {
    std::uint64_t bytes = 0;
    for (const Batch::Member& member : unit) {
      ForEachCount(ResponseOf(member), member.tensor, size_,
                   [&](int, std::uint64_t count) { bytes += count; });
    }
    if (ResponseOf(unit.front()).params.is_bucket()) {
      return Append(StartBatch(unit.front()), unit, agreed_, size_);
    }
    OpenBatch* matching = nullptr;
    for (OpenBatch& batch : open_) {
      if (Fusable(plan_[batch.index], unit.front())) matching = &batch;
    }
    if (matching != nullptr && bytes <= threshold_bytes_ - matching->bytes) {
      Append(plan_[matching->index], unit, agreed_, size_);
      matching->bytes += bytes;
      return;
    }
    Append(StartBatch(unit.front()), unit, agreed_, size_);
    // A unit that fills a batch by itself does not close the open batch.
    if (bytes >= threshold_bytes_ || !TraitsOf(plan_.back().params.kind).fuses) return;
    const OpenBatch opened{plan_.size() - 1, bytes};
    if (matching != nullptr) {
      *matching = opened;
    } else {
      open_.push_back(opened);
    }
  }

  Batch& StartBatch(const Batch::Member& first) {
    const OpParams& params = ResponseOf(first).params;
    Batch& batch = plan_.emplace_back();
    batch.params = {.kind = params.kind,
                    .dtype = params.dtype_of(first.tensor),
                    .reduce_op = params.reduce_op,
                    .root_rank = params.root_rank,
                    .prescale = params.prescale,
                    .postscale = params.postscale,
                    .compression = params.compression,
                    .device = params.device};
    batch.bytes_per_rank.resize(ByteCounts(params.kind, size_));
    return batch;
  }

  const std::span<const SharedResponse> agreed_;
  const int size_;
  const std::size_t threshold_bytes_;
  std::vector<Batch> plan_;
  std::vector<OpenBatch> open_;      // few: one per distinct set of parameters
  std::vector<Batch::Member> unit_;  // scratch space for PlaceGroup
};

}  // namespace

RowRange RowsOfRank(std::int64_t rows, int rank, int size) {
  const std::int64_t share = rows / size;
  const std::int64_t longer = rows % size;  // number of ranks that get an extra row
  return {rank * share + std::min<std::int64_t>(rank, longer), share + (rank < longer ? 1 : 0)};
}

std::int64_t RowCountOf(const Response& response, std::uint32_t tensor, int rank, int size) {
  const OpParams& params = response.params;
  if (!TraitsOf(params.kind).has_uneven_rows()) {
    return RowsOfRank(params.shape_of(tensor).dim(0), rank, size).count;
  }
  return response.first_dims[static_cast<std::size_t>(rank) * params.tensor_count() + tensor];
}

// Next-fit packing: each set of parameters has one open batch, which closes when a unit does not
// fit. Members of a batch are thus close together in the agreed order, and operations that were
// agreed early complete early. The threshold counts the bytes of all ranks.
std::vector<Batch> PlanFusion(std::span<const SharedResponse> agreed, int size,
                              std::size_t threshold_bytes) {
  return Planner(agreed, size, threshold_bytes).Plan();
}

std::vector<Batch> SplitByResponse(const Batch& batch, std::span<const SharedResponse> agreed,
                                   int size) {
  std::vector<Batch> parts;
  for (const Batch::Member& member : batch.members) {
    if (parts.empty() || parts.back().members.back().response != member.response) {
      parts.emplace_back().params = batch.params;
      parts.back().bytes_per_rank.resize(batch.bytes_per_rank.size());
    }
    Append(parts.back(), {&member, 1}, agreed, size);
  }
  return parts;
}

}  // namespace hora
