#include "hora/membership/health/heartbeat_message.h"

#include "hora/base/format.h"

namespace hora {

HeartbeatWord HeartbeatWord::Abort(int origin, const Status& cause) {
  return {.kind = Kind::kAbort, .origin = origin, .error = StatusRecord::From(cause)};
}

Status HeartbeatWord::Check() const {
  switch (kind) {
    case Kind::kBeat:
    case Kind::kGoodbye:
      return Status::Ok();
    case Kind::kAbort:
      if (!error.IsValid()) {
        return Error(StatusCode::kInternal, "sent an abort with the code {} and {} bytes of text",
                     static_cast<int>(error.code), error.text_bytes);
      }
      return Status::Ok();
  }
  return Error(StatusCode::kInternal, "sent {} where only a beat, an abort or a goodbye is allowed",
               static_cast<int>(kind));
}

Status HeartbeatWord::cause() const { return error.ToStatus(); }

}  // namespace hora
