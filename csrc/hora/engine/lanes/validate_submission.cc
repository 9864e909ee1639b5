#include "hora/engine/lanes/validate_submission.h"

#include <algorithm>
#include <limits>
#include <span>
#include <string>
#include <string_view>

#include "hora/base/format.h"
#include "hora/fusion/fusion_plan.h"
#include "hora/negotiation/error_format.h"
#include "hora/wire/limits.h"

namespace hora {
namespace {

const TensorView& InputOf(const TensorEntry& entry, std::size_t tensor) {
  return tensor == 0 ? entry.input : entry.rest[tensor - 1].input;
}

const TensorView& OutputOf(const TensorEntry& entry, std::size_t tensor) {
  return tensor == 0 ? entry.output : entry.rest[tensor - 1].output;
}

// Returns "the tensor", or "tensor 2 of 3" in a group.
std::string TensorLabel(const Request& request, std::size_t tensor) {
  if (request.params.rest.empty()) return "the tensor";
  return fmt::format("tensor {} of {}", tensor + 1, request.params.tensor_count());
}

Status CheckName(const Request& request) {
  if ((request.params.kind == OpKind::kJoin) != (request.name == kJoinName)) {
    return BadRequest(request, "the name '{}' is reserved for joins, and every join must use it",
                      kJoinName);
  }
  if (!request.name.empty() && request.name.size() <= kMaxNameBytes) return Status::Ok();
  return Error(StatusCode::kInvalidArgument,
               "{}: a tensor's name must have 1 to {} bytes, but has {}",
               CalledOperation(request.params.kind, request.params.call), kMaxNameBytes,
               request.name.size());
}

Status CheckParts(const TensorEntry& entry) {
  const Request& request = entry.request;
  if (entry.rest.size() != request.params.rest.size()) {
    return Error(StatusCode::kInternal, "{}: the entry has {} tensors, but parameters for {}",
                 OpText(request), 1 + entry.rest.size(), request.params.tensor_count());
  }
  if (request.params.rest.empty() || TraitsOf(request.params.kind).allows_groups)
    return Status::Ok();
  return BadRequest(request,
                    "got {} tensors, but this operation takes one tensor; only "
                    "allreduce, allgather and reducescatter can be grouped",
                    request.params.tensor_count());
}

// A tensor without memory may be on any device.
Status CheckDevices(const TensorEntry& entry) {
  const Request& request = entry.request;
  const Device& needed = request.params.device;
  for (std::size_t i = 0; i < request.params.tensor_count(); ++i) {
    for (const TensorView* view : {&InputOf(entry, i), &OutputOf(entry, i)}) {
      if (view->data == nullptr || view->device == needed) continue;
      const bool is_output = view == &OutputOf(entry, i);
      return BadRequest(request,
                        "{}{} is on {}, but the operation is on {}; all inputs "
                        "and outputs must be on one device",
                        is_output ? "the output of " : "", TensorLabel(request, i),
                        view->device.ToString(), needed.ToString());
    }
  }
  return Status::Ok();
}

std::string_view ReducibleHint(DType dtype, ReduceOp op) {
  if (op == ReduceOp::kAdasum) return "Adasum takes float16, bfloat16, float32 and float64";
  if (IsBitwise(op)) return "a bitwise operator needs an integer or bool dtype";
  if (dtype == DType::kBool) return "use sum (or), min (and) or max (or)";
  if (IsReducible(dtype, ReduceOp::kSum)) return "use sum or average";
  return "convert it to a dtype that can be reduced, such as float32";
}

Status CheckCompression(const Request& request) {
  const OpParams& params = request.params;
  if (!params.compression.is_on()) return Status::Ok();
  if (params.kind != OpKind::kAllreduce ||
      (params.reduce_op != ReduceOp::kSum && params.reduce_op != ReduceOp::kAverage)) {
    return BadRequest(request, "only an allreduce by sum or average can be compressed");
  }
  for (std::size_t i = 0; i < params.tensor_count(); ++i) {
    if (IsCompressible(params.dtype_of(i))) continue;
    return BadRequest(request, "{} is {}; float16, bfloat16 and float32 can be compressed",
                      TensorLabel(request, i), ToString(params.dtype_of(i)));
  }
  return Status::Ok();
}

Status CheckReduction(const TensorEntry& entry) {
  const Request& request = entry.request;
  const ReduceOp op = request.params.reduce_op;
  if (op > ReduceOp::kBitwiseXor) {
    return BadRequest(request,
                      "invalid reduce op {}; expected average, sum, adasum, min, max or product",
                      static_cast<int>(op));
  }
  for (std::size_t i = 0; i < request.params.tensor_count(); ++i) {
    const DType dtype = request.params.dtype_of(i);
    if (IsReducible(dtype, op)) continue;
    return BadRequest(request, "{} is {}, which does not support {}; {}", TensorLabel(request, i),
                      ToString(dtype), ToString(op), ReducibleHint(dtype, op));
  }
  return CheckCompression(request);
}

// Checks the output's size, because the operation would write past the end of a smaller output.
Status CheckOutput(const TensorEntry& entry, std::size_t tensor, const Shape& expected) {
  const Request& request = entry.request;
  const TensorView& output = OutputOf(entry, tensor);
  const DType dtype = request.params.dtype_of(tensor);
  if (output.dtype == dtype && output.shape == expected) return Status::Ok();
  return BadRequest(request, "the output of {} is {} of shape {}; expected {} of shape {}",
                    TensorLabel(request, tensor), ToString(output.dtype), output.shape.ToString(),
                    ToString(dtype), expected.ToString());
}

Status CheckAllreduce(const TensorEntry& entry) {
  if (Status status = CheckReduction(entry); !status.ok()) return status;
  for (std::size_t i = 0; i < entry.request.params.tensor_count(); ++i) {
    Status status = CheckOutput(entry, i, entry.request.params.shape_of(i));
    if (!status.ok()) return status;
  }
  return Status::Ok();
}

Status CheckAllgather(const TensorEntry& entry) {
  const Request& request = entry.request;
  for (std::size_t i = 0; i < request.params.tensor_count(); ++i) {
    if (request.params.shape_of(i).rank() > 0) continue;
    return BadRequest(request, "{} has no dimensions and cannot be concatenated; reshape it to [1]",
                      TensorLabel(request, i));
  }
  if (request.first_dims.size() == request.params.tensor_count()) return Status::Ok();
  return Error(StatusCode::kInternal, "{}: the request has {} row counts for {} tensors",
               OpText(request), request.first_dims.size(), request.params.tensor_count());
}

Status CheckReducescatter(const TensorEntry& entry, int rank, int size) {
  const Request& request = entry.request;
  if (request.params.reduce_op == ReduceOp::kAdasum) {
    return BadRequest(request,
                      "Adasum needs whole tensors on every rank and works for allreduce only; "
                      "use average, sum, min, max or product");
  }
  if (Status status = CheckReduction(entry); !status.ok()) return status;
  for (std::size_t i = 0; i < request.params.tensor_count(); ++i) {
    const Shape& shape = request.params.shape_of(i);
    if (shape.rank() == 0) {
      return BadRequest(request,
                        "{} has no dimensions and cannot be scattered by rows; use allreduce",
                        TensorLabel(request, i));
    }
    const RowRange rows = RowsOfRank(shape.dim(0), rank, size);
    Status status = CheckOutput(entry, i, shape.WithFirstDim(rows.count));
    if (!status.ok()) return status;
  }
  return Status::Ok();
}

Status CheckBroadcast(const TensorEntry& entry, int size, const RankMap& global_ranks) {
  const Request& request = entry.request;
  const int root = request.params.root_rank;
  if (root >= 0 && root < size) return CheckOutput(entry, 0, request.params.shape);
  if (global_ranks.is_global()) {
    return BadRequest(request, "root_rank {} is not a rank of this job, which has 0 to {}", root,
                      size - 1);
  }
  return BadRequest(request, "the root has group rank {} in a process set of {} ranks", root, size);
}

std::string SplitsText(const std::vector<std::int64_t>& splits) {
  constexpr std::size_t kMaxShown = 16;
  const auto shown = std::span(splits).first(std::min(splits.size(), kMaxShown));
  return fmt::format("[{}{}]", StrJoin(shown), splits.size() > kMaxShown ? ", …" : "");
}

Status CheckAlltoall(const TensorEntry& entry, int size, const RankMap& global_ranks) {
  const Request& request = entry.request;
  const Shape& shape = entry.input.shape;
  if (shape.rank() == 0) {
    return BadRequest(request,
                      "the tensor has no dimensions and cannot be split by rows; reshape it");
  }
  if (entry.splits.size() != static_cast<std::size_t>(size)) {
    return BadRequest(request, "splits {} has {} numbers; expected one for each of {} ranks",
                      SplitsText(entry.splits), entry.splits.size(), size);
  }
  std::int64_t sum = 0;
  for (std::size_t i = 0; i < entry.splits.size(); ++i) {
    const std::int64_t rows = entry.splits[i];
    if (rows < 0) {
      return BadRequest(request, "splits {} sends {} rows to rank {}; splits must not be negative",
                        SplitsText(entry.splits), rows, global_ranks.Of(static_cast<int>(i)));
    }
    if (__builtin_add_overflow(sum, rows, &sum)) sum = std::numeric_limits<std::int64_t>::max();
  }
  if (sum == shape.dim(0)) return Status::Ok();
  return BadRequest(request, "splits {} adds up to {}, but the tensor of shape {} has {} rows",
                    SplitsText(entry.splits), sum, shape.ToString(), shape.dim(0));
}

}  // namespace

Status CheckSubmission(const TensorEntry& entry, int rank, int size, const RankMap& global_ranks) {
  if (Status status = CheckName(entry.request); !status.ok()) return status;
  if (Status status = CheckParts(entry); !status.ok()) return status;
  if (Status status = CheckDevices(entry); !status.ok()) return status;
  switch (entry.request.params.kind) {
    case OpKind::kAllreduce:
      return CheckAllreduce(entry);
    case OpKind::kAllgather:
      return CheckAllgather(entry);
    case OpKind::kBroadcast:
      return CheckBroadcast(entry, size, global_ranks);
    case OpKind::kAlltoall:
      return CheckAlltoall(entry, size, global_ranks);
    case OpKind::kReducescatter:
      return CheckReducescatter(entry, rank, size);
    case OpKind::kBarrier:
    case OpKind::kJoin:
      return Status::Ok();
  }
  return BadRequest(entry.request, "unknown operation kind");
}

Status SelectDevice(const Request& request, DeviceContext& device) {
  Status status = device.Select(request.params.device.index);
  if (status.code() != StatusCode::kInvalidArgument) return Status::Ok();
  return BadRequest(request, "{}", status.message());
}

}  // namespace hora
