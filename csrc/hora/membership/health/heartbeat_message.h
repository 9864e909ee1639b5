// What hosts tell each other of their lives, as it travels.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>

#include "hora/base/status_record.h"

namespace hora {

// Of one size: nothing to parse but four numbers. Any bytes are a word; Check says whether it means
// something.
struct HeartbeatMessage {
  enum class Kind : std::uint8_t { kHeartbeat = 1, kShutdown = 2, kAbort = 3 };

  Kind kind = Kind::kHeartbeat;
  std::array<std::uint8_t, 3> reserved{};
  std::int32_t origin = -1;  // kAbort only, like `error`
  StatusRecord error;

  // The text is cut at what a word, and a board, has room for.
  static HeartbeatMessage Abort(int origin, const Status& cause);

  Status Check() const;  // kInternal: "sent …", what no neighbour says
  Status cause() const;  // of an abort that has been checked
};
static_assert(sizeof(HeartbeatMessage) == 784);

}  // namespace hora
