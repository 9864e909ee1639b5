#include "hora/tensor/op_kind.h"

namespace hora {
namespace {

constexpr std::string_view kUnknownOperation = "unknown operation";

constexpr std::string_view NameOf(OpKind kind) {
  switch (kind) {
    case OpKind::kAllreduce:
      return "allreduce";
    case OpKind::kAllgather:
      return "allgather";
    case OpKind::kBroadcast:
      return "broadcast";
    case OpKind::kBarrier:
      return "barrier";
    case OpKind::kAlltoall:
      return "alltoall";
    case OpKind::kReducescatter:
      return "reducescatter";
    case OpKind::kJoin:
      return "join";
  }
  return kUnknownOperation;
}

static_assert(NameOf(static_cast<OpKind>(kOpKindCount)) == kUnknownOperation,
              "kOpKindCount must count every OpKind");

}  // namespace

std::string_view ToString(OpKind kind) { return NameOf(kind); }

}  // namespace hora
