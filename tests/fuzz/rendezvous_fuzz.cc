// What is said on the Unix sockets of a host group.
#include "fuzz_input.h"
#include "hora/membership/local/rendezvous_message.h"

int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace hora;
  const fuzz::Input input(data, size);
  auto [stranger, own] = fuzz::SocketPair();
  fuzz::Feed(stranger.get(), input.rest());
  stranger = UniqueFd();
  Hello hello;
  MessageReader reader;
  if (reader.Read(own.get(), std::as_writable_bytes(std::span(&hello, 1))) != Progress::kComplete) {
    return 0;
  }
  (void)SameKey(hello.key, KeyBytes{});
  reader.Reset();
  LocalRendezvousMessage message;
  if (reader.Read(own.get(), std::as_writable_bytes(std::span(&message, 1))) ==
      Progress::kComplete) {
    const Status cause = message.cause();
    fuzz::Require(!cause.ok() && cause.message().size() <= StatusRecord::kMaxTextBytes);
  }
  return 0;
}
