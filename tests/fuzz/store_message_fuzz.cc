// Fuzzes the decoding of store messages.
#include "fuzz_input.h"
#include "hora/membership/store/message.h"

int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  const hora::fuzz::Input input(data, size);
  const auto message = hora::DecodeStoreMessage(input.rest());
  if (!message) return 0;
  const auto frame = hora::EncodeStoreMessage(*message);
  hora::fuzz::Require(frame.has_value());
  const auto again = hora::DecodeStoreMessage(std::span(**frame).subspan(hora::kFrameLengthBytes));
  hora::fuzz::Require(again && *again == *message);
  return 0;
}
