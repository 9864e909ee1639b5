// The kinds of collective operation.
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

std::string_view ToString(OpKind kind);  // "allreduce", …

}  // namespace hora
