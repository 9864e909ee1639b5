#include "hora/tensor/op_kind.h"

namespace hora {

std::string_view ToString(OpKind kind) {
  static constexpr std::string_view kNames[] = {
      "allreduce", "allgather", "broadcast", "barrier", "alltoall", "reducescatter", "join"};
  static_assert(std::size(kNames) == kOpKindCount);
  const int index = static_cast<int>(kind);
  return index < kOpKindCount ? kNames[index] : "unknown operation";
}

}  // namespace hora
