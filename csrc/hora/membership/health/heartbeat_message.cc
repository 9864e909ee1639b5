#include "hora/membership/health/heartbeat_message.h"

#include "hora/base/format.h"

namespace hora {

HeartbeatMessage HeartbeatMessage::Abort(int origin, const Status& cause) {
  return {.kind = Kind::kAbort, .origin = origin, .error = StatusRecord::From(cause)};
}

Status HeartbeatMessage::Check() const {
  switch (kind) {
    case Kind::kHeartbeat:
    case Kind::kShutdown:
      return Status::Ok();
    case Kind::kAbort:
      if (!error.IsValid()) {
        return Error(StatusCode::kInternal,
                     "sent an invalid abort with code {} and {} bytes of text",
                     static_cast<int>(error.code), error.text_bytes);
      }
      return Status::Ok();
  }
  return Error(StatusCode::kInternal, "sent a heartbeat message of invalid kind {}",
               static_cast<int>(kind));
}

Status HeartbeatMessage::cause() const { return error.ToStatus(); }

}  // namespace hora
