// Fuzzes the messages of the local rendezvous.
#include "fuzz_input.h"
#include "hora/membership/local/rendezvous_message.h"

int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace hora;
  const fuzz::Input input(data, size);
  auto [remote, own] = fuzz::SocketPair();
  fuzz::Feed(remote.get(), input.rest());
  remote = UniqueFd();
  Hello hello;
  MessageReader reader;
  if (reader.Read(own.get(), std::as_writable_bytes(std::span(&hello, 1))) != Progress::kComplete) {
    return 0;
  }
  LocalRendezvousMessage message;
  if (reader.Read(own.get(), std::as_writable_bytes(std::span(&message, 1))) ==
      Progress::kComplete) {
    const Status cause = message.cause();
    fuzz::Require(!cause.ok() && cause.message().size() <= StatusRecord::kMaxTextBytes);
  }
  return 0;
}
