// Wire format of a heartbeat message.
#pragma once

#include <array>
#include <cstdint>

#include "hora/base/status_record.h"

namespace hora {

// A fixed-size struct that is sent as raw bytes. Call Check on a received message before using it.
struct HeartbeatMessage {
  enum class Kind : std::uint8_t { kHeartbeat = 1, kShutdown = 2, kAbort = 3 };

  Kind kind = Kind::kHeartbeat;
  std::array<std::uint8_t, 3> reserved{};
  std::int32_t origin = -1;  // the rank that aborted; set only for kAbort, as is `error`
  StatusRecord error;

  // Truncates the text of `cause` to StatusRecord::kMaxTextBytes.
  static HeartbeatMessage Abort(int origin, const Status& cause);

  Status Check() const;  // returns kInternal ("sent ...") if a field is invalid
  Status cause() const;  // requires a kAbort message that passed Check
};
static_assert(sizeof(HeartbeatMessage) == 784);

}  // namespace hora
