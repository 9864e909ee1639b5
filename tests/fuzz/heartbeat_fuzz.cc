// What hosts tell each other of their lives.
#include <algorithm>
#include <cstring>

#include "fuzz_input.h"
#include "hora/membership/health/heartbeat_message.h"

int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace hora;
  HeartbeatMessage word;
  std::memcpy(&word, data, std::min(size, sizeof(word)));
  if (!word.Check().ok() || word.kind != HeartbeatMessage::Kind::kAbort) return 0;
  const Status cause = word.cause();
  fuzz::Require(!cause.ok() && ToString(cause.code()) != "UNKNOWN");
  const HeartbeatMessage again = HeartbeatMessage::Abort(word.origin, cause);
  fuzz::Require(again.Check().ok() && again.cause() == cause && again.origin == word.origin);
  return 0;
}
