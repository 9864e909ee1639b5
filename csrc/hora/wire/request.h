// Requests for operations, from one rank or merged over a subtree of the control tree.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/rank_set.h"
#include "hora/tensor/compression.h"
#include "hora/tensor/device.h"
#include "hora/tensor/dtype.h"
#include "hora/tensor/op_kind.h"
#include "hora/tensor/reduce_op.h"
#include "hora/tensor/shape.h"

namespace hora {

struct TensorSpec {
  DType dtype = DType::kFloat32;
  Shape shape;

  friend bool operator==(const TensorSpec&, const TensorSpec&) = default;
};

// Every join uses this reserved name, so a rank has at most one pending join.
inline constexpr std::string_view kJoinName = "join.noname";

// The OpParams::call of a bucket of GPU gradients. A bucket is never fused: its NCCL call would
// otherwise wait for the gradients of a later bucket, and its rounding would depend on timing.
inline constexpr std::string_view kBucketCall = "allreduce(bucket)";

// The parameters that must match on all ranks. The first dimension of an allgather or alltoall may
// differ, so their shapes store 0 there. Allgather rows and equal alltoall splits are negotiated
// (Request::first_dims); unequal splits are exchanged at execution.
//
// A grouped allreduce, allgather or reducescatter is one request for several tensors, which are
// negotiated, cached and completed together.
struct OpParams {
  OpKind kind = OpKind::kAllreduce;
  DType dtype = DType::kFloat32;
  ReduceOp reduce_op = ReduceOp::kSum;  // allreduce, reducescatter
  // Broadcast: the group rank of the root. Response to a join: the rank that joined last.
  std::int32_t root_rank = -1;
  // Within an agreement, higher priorities run first. A priority above 0 preempts bulk operations
  // in flight. Always 0 for barrier and join.
  std::int32_t priority = 0;
  double prescale = 1.0;  // allreduce, reducescatter
  double postscale = 1.0;
  Compression compression;  // allreduce
  Device device;
  Shape shape;
  std::vector<TensorSpec> rest;  // the remaining tensors of a group
  // The call of torch.distributed or of the C++ API, such as "gather(root=1)", or empty.
  // Distinguishes calls that run as the same kind of operation.
  std::string call;

  bool is_bucket() const { return call == kBucketCall; }
  bool is_adasum() const { return kind == OpKind::kAllreduce && reduce_op == ReduceOp::kAdasum; }
  std::size_t tensor_count() const { return 1 + rest.size(); }
  DType dtype_of(std::size_t tensor) const { return tensor == 0 ? dtype : rest[tensor - 1].dtype; }
  const Shape& shape_of(std::size_t tensor) const {
    return tensor == 0 ? shape : rest[tensor - 1].shape;
  }

  friend bool operator==(const OpParams&, const OpParams&) = default;
};

// Returns the operation that the program has called: "gather" for the alltoall of a gather.
inline std::string_view CalledOperation(OpKind kind, std::string_view call) {
  return call.empty() ? ToString(kind) : call.substr(0, call.find('('));
}

// How a rank needs a GPU operation to be launched. Ranks may differ, and all follow the union.
struct LaunchNeeds {
  bool fixed_rounding = false;  // no fusion that would make the rounding depend on timing
  bool order = false;           // another NCCL communicator may use the GPU; see LaunchLock

  void Add(const LaunchNeeds& other) {
    fixed_rounding |= other.fixed_rounding;
    order |= other.order;
  }

  friend bool operator==(const LaunchNeeds&, const LaunchNeeds&) = default;
};

// One rank's submission.
struct Request {
  std::string name;
  OpParams params;
  // allgather: this rank's rows, one number per tensor. alltoall: its split, if all are equal.
  std::vector<std::int64_t> first_dims;
  Duration timeout{};  // replaces the stall timeout on this rank, unless it is zero
  LaunchNeeds needs{};

  friend bool operator==(const Request&, const Request&) = default;
};

struct RankRows {
  std::int32_t rank = 0;
  std::int64_t rows = 0;

  friend bool operator==(const RankRows&, const RankRows&) = default;
};

// The ranks that submitted an operation with the same parameters.
struct RequestVariant {
  OpParams params;
  RankSet ranks;
  // The Request::first_dims of each rank in `ranks`, by ascending rank.
  std::vector<RankRows> first_dims;
  LaunchNeeds needs{};  // the union over `ranks`

  friend bool operator==(const RequestVariant&, const RequestVariant&) = default;
};

// The merged requests of a subtree for one name. More than one variant is a mismatch, which the
// root reports as an error to every rank.
struct SubtreeRequest {
  std::string name;
  std::vector<RequestVariant> variants;

  friend bool operator==(const SubtreeRequest&, const SubtreeRequest&) = default;
};

}  // namespace hora
