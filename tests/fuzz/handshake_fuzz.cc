// Fuzzes either end of the handshake, optionally after a valid hello. A peer without the key must
// never succeed.
#include "fuzz_input.h"
#include "hora/net/secure/hello.h"

int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace hora;
  using Role = Handshake::Role;
  fuzz::Input input(data, size);
  const std::uint8_t choice = input.TakeByte();
  const SecurityMode security_mode = fuzz::ChooseSecurityMode(choice & 0x0f);
  const Role role = (choice & 0x10) != 0 ? Role::kDialer : Role::kListener;
  const Handshake::Options options = fuzz::OptionsOf(role, security_mode);

  auto [remote, own] = fuzz::SocketPair();
  Handshake handshake(std::move(own), options);
  handshake.Advance();
  if ((choice & 0x20) != 0) {
    const auto hello = EncodeHello({.security_mode = security_mode,
                                    .role = role == Role::kDialer ? Role::kListener : Role::kDialer,
                                    .job_id = "fuzz",
                                    .nonce = {std::byte{1}}},
                                   options.credentials.key);
    fuzz::Feed(remote.get(), *hello);
    handshake.Advance();
  }
  fuzz::Feed(remote.get(), input.rest());
  for (int i = 0; i < 4; ++i) handshake.Advance();
  remote = UniqueFd();
  fuzz::Require(handshake.Advance() == Handshake::Progress::kFailed &&
                !handshake.is_authenticated());
  fuzz::Require(!handshake.failure().message().empty());
  return 0;
}
