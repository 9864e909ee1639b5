// The kinds of collective operation, and the properties of each kind.
//
// Code that treats several kinds alike reads a property from TraitsOf. Code that treats each kind
// differently uses a switch without a default, so that the compiler reports a missing kind. Compare
// with a single kind only where the other branch is correct for every present and future kind.
#pragma once

#include <cstdint>
#include <string_view>

namespace hora {

// The values are part of the wire format: append, never renumber.
enum class OpKind : std::uint8_t {
  kAllreduce = 0,
  kAllgather,
  kBroadcast,
  kBarrier,
  kAlltoall,
  kReducescatter,
  kJoin,
};
inline constexpr int kOpKindCount = 7;

struct OpTraits {
  // How the ranks agree on the first dimension of their inputs; see Request::first_dims.
  enum class Rows : std::uint8_t {
    kEqual,      // the first dimension must match, like the other dimensions
    kPerTensor,  // each rank reports the number of rows of each tensor
    kSplits,     // each rank reports its split, but only if all its splits are equal
  };

  std::string_view name;
  bool has_tensors = false;  // if false, negotiation alone completes the operation
  bool reduces = false;      // uses reduce_op, prescale and postscale
  bool has_root = false;     // uses root_rank
  Rows rows = Rows::kEqual;
  bool input_per_rank = false;   // the input consists of one block for each rank
  bool output_per_rank = false;  // the output consists of one block from each rank
  bool fuses = false;            // several requests may share a batch
  bool allows_groups = false;    // one request may have several tensors

  constexpr bool has_uneven_rows() const { return rows != Rows::kEqual; }
};

// Returns the properties of `kind`. The name is empty if `kind` is not an enumerator. The function
// is always inlined, so that reading one property costs no more than comparing kinds.
[[gnu::always_inline]] constexpr OpTraits TraitsOf(OpKind kind) {
  switch (kind) {
    case OpKind::kAllreduce:
      return {.name = "allreduce",
              .has_tensors = true,
              .reduces = true,
              .fuses = true,
              .allows_groups = true};
    case OpKind::kAllgather:
      return {.name = "allgather",
              .has_tensors = true,
              .rows = OpTraits::Rows::kPerTensor,
              .output_per_rank = true,
              .fuses = true,
              .allows_groups = true};
    case OpKind::kBroadcast:
      return {.name = "broadcast", .has_tensors = true, .has_root = true, .fuses = true};
    case OpKind::kBarrier:
      return {.name = "barrier"};
    case OpKind::kAlltoall:
      return {.name = "alltoall",
              .has_tensors = true,
              .rows = OpTraits::Rows::kSplits,
              .input_per_rank = true,
              .output_per_rank = true};
    case OpKind::kReducescatter:
      return {.name = "reducescatter",
              .has_tensors = true,
              .reduces = true,
              .input_per_rank = true,
              .fuses = true,
              .allows_groups = true};
    case OpKind::kJoin:
      return {.name = "join"};
  }
  return {};
}

static_assert(TraitsOf(static_cast<OpKind>(kOpKindCount)).name.empty(),
              "kOpKindCount must count every OpKind");

std::string_view ToString(OpKind kind);  // "allreduce", …

}  // namespace hora
