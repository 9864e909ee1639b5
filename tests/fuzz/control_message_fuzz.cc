// Fuzzes the decoding of control messages.
#include "fuzz_input.h"
#include "hora/wire/serialization.h"

int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  const hora::fuzz::Input input(data, size);
  const auto message = hora::Decode(input.rest());
  if (!message) return 0;
  // A decoded message must encode and decode again.
  std::vector<std::byte> frame;
  hora::fuzz::Require(hora::Encode(*message, frame).ok() && hora::Decode(frame).has_value());
  return 0;
}
