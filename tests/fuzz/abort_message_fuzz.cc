// Fuzzes the decoder of abort messages.
#include "fuzz_input.h"
#include "hora/membership/health/abort_message.h"

int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace hora;
  const Result<AbortMessage> message = DecodeAbortMessage(std::as_bytes(std::span(data, size)));
  if (!message) return 0;
  fuzz::Require(!message->cause.ok() && ToString(message->cause.code()) != "UNKNOWN");
  const Result<AbortMessage> again = DecodeAbortMessage(Encode(*message));
  fuzz::Require(again && *again == *message);
  return 0;
}
