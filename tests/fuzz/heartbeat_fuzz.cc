// Fuzzes the validation of heartbeat messages.
#include <algorithm>
#include <cstring>

#include "fuzz_input.h"
#include "hora/membership/health/heartbeat_message.h"

int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace hora;
  HeartbeatMessage message;
  std::memcpy(&message, data, std::min(size, sizeof(message)));
  if (!message.Check().ok() || message.kind != HeartbeatMessage::Kind::kAbort) return 0;
  const Status cause = message.cause();
  fuzz::Require(!cause.ok() && ToString(cause.code()) != "UNKNOWN");
  const HeartbeatMessage again = HeartbeatMessage::Abort(message.origin, cause);
  fuzz::Require(again.Check().ok() && again.cause() == cause && again.origin == message.origin);
  return 0;
}
