// Fuzzes the hello, which is the only message parsed before authentication, and PeerInfo.
#include <algorithm>

#include "fuzz_input.h"
#include "hora/net/secure/hello.h"

int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace hora;
  const fuzz::Input input(data, size);
  const JobKey key;
  const NetworkHello local{.job_id = "fuzz"};
  HelloBytes hello{};
  std::copy_n(input.rest().begin(), std::min(size, hello.size()), hello.begin());
  (void)MayBeHello(input.rest());
  const Result<NetworkHello> read = CheckHello(hello, local, key);
  fuzz::Require(read || !read.error().message().empty());

  // A hello with arbitrary fields and a valid tag, as a holder of the key could send.
  fuzz::Input fields(data, size);
  NetworkHello received{.version = fields.TakeByte(),
                        .security_mode = static_cast<SecurityMode>(fields.TakeByte()),
                        .role = static_cast<Handshake::Role>(fields.TakeByte())};
  for (const std::byte letter : fields.rest()) received.job_id += static_cast<char>(letter);
  if (const auto tagged = EncodeHello(received, key)) {
    const Result<NetworkHello> checked = CheckHello(*tagged, local, key);
    fuzz::Require(checked ? checked->job_id == "fuzz" : !checked.error().message().empty());
  }

  PeerInfoBytes peer_info{};
  std::copy_n(input.rest().begin(), std::min(size, peer_info.size()), peer_info.begin());
  const Result<PeerInfo> decoded = DecodePeerInfo(peer_info);
  fuzz::Require(!decoded || EncodePeerInfo(*decoded) == peer_info);
  return 0;
}
