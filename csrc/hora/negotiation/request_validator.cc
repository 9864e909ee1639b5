#include "hora/negotiation/request_validator.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "hora/base/format.h"
#include "hora/negotiation/error_format.h"
#include "hora/wire/limits.h"

namespace hora {
namespace {

constexpr std::size_t kMaxGroups = 8;  // distinct values listed per field
constexpr std::size_t kMaxValueText = 120;

using Variants = std::span<const RequestVariant>;

// One tensor of one variant.
struct ComparedTensor {
  const OpParams& params;
  std::size_t tensor;  // index in the group; valid for every variant
  const RankMap& global_ranks;
};

struct ComparedField {
  const char* name;
  std::string (*text)(const ComparedTensor& compared);
  // Returns whether operations of this kind use the field. Null if all kinds do.
  bool (*applies)(OpKind kind);
  ErrorReason reason = ErrorReason::kUnspecified;
};

bool Reduces(OpKind kind) { return TraitsOf(kind).reduces; }
bool HasRoot(OpKind kind) { return TraitsOf(kind).has_root; }
bool FirstDimensionMayDiffer(OpKind kind) { return TraitsOf(kind).has_uneven_rows(); }
bool FirstDimensionMatters(OpKind kind) { return !FirstDimensionMayDiffer(kind); }

std::string TrailingShape(const ComparedTensor& compared) {
  const Shape& shape = compared.params.shape_of(compared.tensor);
  if (shape.rank() == 0) return "[]";
  std::string text = "[*";
  for (int axis = 1; axis < shape.rank(); ++axis) text += fmt::format(", {}", shape.dim(axis));
  return text + "]";
}

std::string RootText(const ComparedTensor& compared) {
  return fmt::format("{}", ToGlobalRank(compared.params.root_rank, compared.global_ranks));
}

std::string OperationText(const ComparedTensor& compared) {
  const OpParams& params = compared.params;
  return params.call.empty() ? std::string(ToString(params.kind)) : params.call;
}

// Errors list the fields in this order.
constexpr ComparedField kOperation = {"operation", OperationText, nullptr};
constexpr ComparedField kTensorCount = {
    "number of tensors",
    [](const ComparedTensor& s) { return fmt::format("{}", s.params.tensor_count()); }, nullptr,
    ErrorReason::kTensorCountMismatch};
constexpr std::array<ComparedField, 3> kTensorFields = {{
    {"dtype",
     [](const ComparedTensor& s) { return std::string(ToString(s.params.dtype_of(s.tensor))); },
     nullptr},
    {"shape", [](const ComparedTensor& s) { return s.params.shape_of(s.tensor).ToString(); },
     FirstDimensionMatters, ErrorReason::kShapeMismatch},
    {"shape after the first dimension", TrailingShape, FirstDimensionMayDiffer,
     ErrorReason::kShapeMismatch},
}};
constexpr std::array<ComparedField, 7> kOperationFields = {{
    {"reduce op", [](const ComparedTensor& s) { return std::string(ToString(s.params.reduce_op)); },
     Reduces},
    {"root rank", RootText, HasRoot},
    {"prescale", [](const ComparedTensor& s) { return fmt::format("{}", s.params.prescale); },
     Reduces},
    {"postscale", [](const ComparedTensor& s) { return fmt::format("{}", s.params.postscale); },
     Reduces},
    {"compression", [](const ComparedTensor& s) { return ToString(s.params.compression); },
     Reduces},
    {"priority", [](const ComparedTensor& s) { return fmt::format("{}", s.params.priority); },
     nullptr},
    {"device",
     [](const ComparedTensor& s) {
       return std::string(s.params.device.type == DeviceType::kCpu ? "cpu" : "cuda");
     },
     nullptr},
}};

bool Applies(const ComparedField& field, Variants variants) {
  const auto applies = [&](const RequestVariant& each) { return field.applies(each.params.kind); };
  return field.applies == nullptr || std::ranges::all_of(variants, applies);
}

struct Group {
  std::string value;
  RankSet ranks;
};

// Collects the differences between the variants of one name.
class Comparison {
 public:
  Comparison(Variants variants, const RankMap& global_ranks)
      : variants_(variants), global_ranks_(global_ranks) {}

  // Returns whether the field differs, and records it if so. `tensor` is an index in the group.
  bool Differs(const ComparedField& field, std::size_t tensor = 0) {
    if (!Applies(field, variants_)) return false;
    const std::vector<Group> groups = GroupBy(field, tensor);
    if (groups.size() < 2) return false;
    std::vector<std::string> values;
    for (const Group& group : groups) {
      values.push_back(fmt::format("{}: {}", RanksText(group.ranks, global_ranks_),
                                   Shortened(group.value, kMaxValueText)));
    }
    differences_.push_back(fmt::format("on {}: {}", field.name, StrJoin(values, "; ")));
    fields_.emplace_back(field.name);
    if (reason_ == ErrorReason::kUnspecified) reason_ = field.reason;
    return true;
  }

  // Returns the index of the first tensor that differs, or -1. Requires equal tensor counts.
  int FindDifferentTensor() {
    const OpParams& first = variants_.front().params;
    for (std::size_t tensor = 0; tensor < first.tensor_count(); ++tensor) {
      const bool same = std::all_of(variants_.begin(), variants_.end(), [&](const auto& variant) {
        return variant.params.dtype_of(tensor) == first.dtype_of(tensor) &&
               variant.params.shape_of(tensor) == first.shape_of(tensor);
      });
      if (same) continue;
      for (const ComparedField& field : kTensorFields) Differs(field, tensor);
      return static_cast<int>(tensor);
    }
    return -1;
  }

  ErrorReason reason() const { return reason_; }

  std::string Text(std::string_view label) const {
    std::string fields;
    for (const auto& field : fields_) {
      if (!fields.empty()) fields += &field == &fields_.back() ? " and " : ", ";
      fields += field;
    }
    return fmt::format("{}: ranks disagree {}. Submit the same {} on every rank.", label,
                       StrJoin(differences_, "; and "), fields);
  }

 private:
  std::vector<Group> GroupBy(const ComparedField& field, std::size_t tensor) const {
    std::vector<Group> groups;
    RankSet others;
    for (const RequestVariant& variant : variants_) {
      std::string value = field.text({variant.params, tensor, global_ranks_});
      const auto same = std::ranges::find(groups, value, &Group::value);
      if (same != groups.end()) {
        same->ranks.Add(variant.ranks);
      } else if (groups.size() < kMaxGroups) {
        groups.push_back({std::move(value), variant.ranks});
      } else {
        others.Add(variant.ranks);
      }
    }
    if (!others.empty()) groups.push_back({"other values", std::move(others)});
    return groups;
  }

  Variants variants_;
  const RankMap& global_ranks_;
  std::vector<std::string> differences_;
  std::vector<std::string> fields_;
  ErrorReason reason_ = ErrorReason::kUnspecified;
};

// Returns why the operation does not support this tensor, or "" if it does.
std::string UnsupportedReason(const OpParams& params, std::size_t tensor) {
  const DType dtype = params.dtype_of(tensor);
  const int dimensions = params.shape_of(tensor).rank();
  if (Reduces(params.kind) && !IsReducible(dtype, params.reduce_op)) {
    return fmt::format("dtype {} cannot be reduced by {}; convert the tensor first",
                       ToString(dtype), ToString(params.reduce_op));
  }
  switch (params.kind) {
    case OpKind::kReducescatter:
      if (params.reduce_op == ReduceOp::kAdasum) return "Adasum is supported by allreduce only";
      if (dimensions > 0) return "";
      return "a tensor without dimensions has no rows to scatter; use allreduce";
    case OpKind::kAllgather:
      if (dimensions > 0) return "";
      return "a tensor without dimensions cannot be gathered along the first one; reshape it to "
             "[1]";
    case OpKind::kAlltoall:
      if (dimensions > 0) return "";
      return "a tensor without dimensions has no rows to send; reshape it to [1]";
    case OpKind::kAllreduce:
    case OpKind::kBroadcast:
    case OpKind::kBarrier:
    case OpKind::kJoin:
      break;
  }
  return "";
}

// "allreduce 'g'", "allreduce 'g' (tensor 3 of 5)".
std::string TensorText(const std::string& name, const OpParams& params, std::size_t tensor) {
  const std::string text = OpText(params.kind, name, params.call);
  if (params.rest.empty()) return text;
  return fmt::format("{} (tensor {} of {})", text, tensor + 1, params.tensor_count());
}

// Validates parameters on which all ranks agree.
Status CheckAgreed(const std::string& name, const OpParams& params, int size) {
  for (std::size_t tensor = 0; tensor < params.tensor_count(); ++tensor) {
    if (const std::string fault = UnsupportedReason(params, tensor); !fault.empty()) {
      return Error(StatusCode::kInvalidArgument, "{}: {}", TensorText(name, params, tensor), fault);
    }
  }
  if (HasRoot(params.kind) && (params.root_rank < 0 || params.root_rank >= size)) {
    return Error(StatusCode::kInvalidArgument, "{}: root rank {} is not between 0 and {}",
                 OpText(params.kind, name, params.call), params.root_rank, size - 1);
  }
  return Status::Ok();
}

// Joined ranks have no data, so only an allreduce can run without them.
Status CheckAbsentRanks(const std::string& name, const OpParams& params, const RankSet& absent,
                        const RankMap& global_ranks) {
  if (absent.empty() || params.kind == OpKind::kAllreduce) return Status::Ok();
  return Error(StatusCode::kMismatch,
               "{}: {} {} joined, and only an allreduce can run without {}. Let every rank submit "
               "its other operations before it joins.",
               OpText(params.kind, name, params.call), RanksText(absent, global_ranks),
               absent.count() == 1 ? "has" : "have", absent.count() == 1 ? "it" : "them");
}

// Returns why the shape is invalid, or "" if it is valid.
std::string InvalidShapeReason(const Shape& shape) {
  const auto dims = shape.dims();
  if (dims.size() > kMaxDimensions) {
    return fmt::format("{} dimensions, at most {}", dims.size(), kMaxDimensions);
  }
  if (std::ranges::all_of(dims, [](std::int64_t extent) { return extent >= 0; })) return "";
  return fmt::format("shape {}", shape.ToString());
}

// Validates the number and the shapes of the request's tensors.
Status CheckTensors(const Request& request) {
  const OpParams& params = request.params;
  if (!params.rest.empty() && !TraitsOf(params.kind).allows_groups) {
    return BadRequest(request, "it takes one tensor");
  }
  if (params.tensor_count() > kMaxGroupTensors) {
    return BadRequest(request, "{} tensors, at most {}", params.tensor_count(), kMaxGroupTensors);
  }
  for (std::size_t tensor = 0; tensor < params.tensor_count(); ++tensor) {
    if (const std::string fault = InvalidShapeReason(params.shape_of(tensor)); !fault.empty()) {
      return Error(StatusCode::kInvalidArgument, "{}: {}", TensorText(request.name, params, tensor),
                   fault);
    }
  }
  const bool has_rows = NegotiatesRows(params.kind, /*has_splits=*/!request.first_dims.empty());
  const std::size_t rows = has_rows ? params.tensor_count() : 0;
  if (request.first_dims.size() != rows) {
    return BadRequest(request, "{} first dimensions, not {}", request.first_dims.size(), rows);
  }
  for (const std::int64_t first_dim : request.first_dims) {
    if (first_dim < 0) return BadRequest(request, "first dimension {}", first_dim);
  }
  return Status::Ok();
}

// Fills response.first_dims with every rank's row counts. `agreed` must cover all ranks.
Status FillFirstDims(const RequestVariant& agreed, int size, Response& response) {
  const std::size_t tensors = agreed.params.tensor_count();
  std::vector<std::int64_t> totals(tensors);
  response.first_dims.reserve(agreed.first_dims.size());
  for (std::size_t i = 0; i < agreed.first_dims.size(); ++i) {
    const std::int64_t rows = agreed.first_dims[i].rows;
    std::int64_t& total = totals[i % tensors];
    if (__builtin_add_overflow(total, rows, &total)) {
      response.first_dims.clear();
      return Error(StatusCode::kInvalidArgument,
                   "{}: the sum of the first dimensions of {} ranks exceeds 2^63",
                   TensorText(response.name, agreed.params, i % tensors), size);
    }
    response.first_dims.push_back(rows);
  }
  return Status::Ok();
}

}  // namespace

bool NegotiatesRows(OpKind kind, bool has_splits) {
  switch (TraitsOf(kind).rows) {
    case OpTraits::Rows::kEqual:
      return false;
    case OpTraits::Rows::kPerTensor:
      return true;
    case OpTraits::Rows::kSplits:
      return has_splits;
  }
  return false;
}

Status CheckRequest(const Request& request) {
  const OpParams& params = request.params;
  if (request.name.size() > kMaxNameBytes) {
    return BadRequest(request, "the name has {} bytes, at most {}", request.name.size(),
                      kMaxNameBytes);
  }
  if ((params.kind == OpKind::kJoin) != (request.name == kJoinName)) {
    return BadRequest(request, "the name {} is reserved for join", Quoted(kJoinName));
  }
  if (params.call.size() > kMaxNameBytes) {
    return BadRequest(request, "the call has {} bytes, at most {}", params.call.size(),
                      kMaxNameBytes);
  }
  if (!std::isfinite(params.prescale) || !std::isfinite(params.postscale)) {
    return BadRequest(request, "prescale {} and postscale {} must be finite", params.prescale,
                      params.postscale);
  }
  return CheckTensors(request);
}

Response Decide(SubtreeRequest request, int size, const RankMap& global_ranks) {
  RequestVariant& agreed = request.variants.front();
  Response response{.name = request.name, .params = agreed.params, .needs = agreed.needs};
  response.absent = RankSet::AllOf(size);
  for (const RequestVariant& variant : request.variants) response.absent.Remove(variant.ranks);
  if (request.variants.size() > 1) {
    response.error = MismatchError(request, global_ranks);
    return response;
  }
  response.error = CheckAgreed(request.name, agreed.params, size);
  if (response.error.ok()) {
    response.error = CheckAbsentRanks(request.name, agreed.params, response.absent, global_ranks);
  }
  const bool has_all_splits = std::cmp_equal(agreed.first_dims.size(), size);
  if (response.error.ok() && NegotiatesRows(agreed.params.kind, has_all_splits)) {
    response.error = FillFirstDims(agreed, size, response);
  }
  return response;
}

Status MismatchError(const SubtreeRequest& request, const RankMap& global_ranks) {
  const Variants variants = request.variants;
  const OpParams& first = variants.front().params;
  Comparison comparison(variants, global_ranks);
  const bool same_kind = !comparison.Differs(kOperation);
  std::string label =
      same_kind ? OpText(first.kind, request.name, first.call) : Quoted(request.name);
  // The arguments of different torch.distributed calls are not comparable.
  const bool compares_arguments = same_kind || first.call.empty();
  if (compares_arguments && !comparison.Differs(kTensorCount)) {
    const int tensor = comparison.FindDifferentTensor();
    if (tensor >= 0 && !first.rest.empty()) {
      label += fmt::format(" (tensor {} of {})", tensor + 1, first.tensor_count());
    }
  }
  for (const ComparedField& field : kOperationFields) {
    if (compares_arguments) comparison.Differs(field);
  }
  RankSet submitters;
  for (const RequestVariant& variant : variants) submitters.Add(variant.ranks);
  return {StatusCode::kMismatch, comparison.Text(label), comparison.reason(),
          global_ranks.Of(submitters)};
}

}  // namespace hora
