// Fuzzes the decoding of parameter server messages, which snapshots also use.
#include <algorithm>
#include <vector>

#include "fuzz_input.h"
#include "hora/parameter_server/message.h"

int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  const hora::fuzz::Input input(data, size);
  const std::vector<std::byte> frame(input.rest().begin(), input.rest().end());  // aligned
  const auto message = hora::DecodeServerMessage(frame);
  if (!message) return 0;
  const hora::Frame again = hora::EncodeServerMessage(*message);
  const auto body = std::span(*again).subspan(hora::kFrameLengthBytes);
  hora::fuzz::Require(std::ranges::equal(body, frame));
  return 0;
}
