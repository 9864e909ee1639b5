// Fuzzes the framing and decoding of store messages with bytes from an authenticated peer.
#include "fuzz_input.h"
#include "hora/membership/store/message.h"

int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace hora;
  const fuzz::Input input(data, size);
  auto [member, store] = fuzz::ChannelPair(SecurityMode::kChecksum);
  fuzz::SendAndClose(std::move(member), input.rest());
  FrameStream stream(std::move(store), kMaxStoreRequestBytes);
  for (std::size_t messages = 0;; ++messages) {
    fuzz::Require(messages <= size / 4);  // each has a 4-byte prefix
    const auto message = stream.Receive();
    // The stream always ends with an error, at the latest when the peer closes it.
    if (!message) {
      fuzz::Require(!message.error().message().empty());
      return 0;
    }
    fuzz::Require(message->has_value());
    if (!DecodeStoreMessage(**message)) return 0;
  }
}
