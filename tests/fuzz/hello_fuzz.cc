// The first and only bytes that are read of a stranger, and introductions.
#include <algorithm>

#include "fuzz_input.h"
#include "hora/net/secure/hello.h"

int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace hora;
  const fuzz::Input input(data, size);
  const JobKey key;
  const NetworkHello ours{.job_id = "fuzz"};
  HelloBytes hello{};
  std::copy_n(input.rest().begin(), std::min(size, hello.size()), hello.begin());
  (void)MayBeHello(input.rest());
  const Result<NetworkHello> read = CheckHello(hello, ours, key);
  fuzz::Require(read || !read.error().message().empty());

  // Of a member, who knows how to seal whatever it says.
  fuzz::Input words(data, size);
  NetworkHello theirs{.version = words.TakeByte(),
                      .security_mode = static_cast<SecurityMode>(words.TakeByte()),
                      .role = static_cast<Handshake::Role>(words.TakeByte())};
  for (const std::byte letter : words.rest()) theirs.job_id += static_cast<char>(letter);
  if (const auto sealed = EncodeHello(theirs, key)) {
    const Result<NetworkHello> believed = CheckHello(*sealed, ours, key);
    fuzz::Require(believed ? believed->job_id == "fuzz" : !believed.error().message().empty());
  }

  PeerInfoBytes peer_info{};
  std::copy_n(input.rest().begin(), std::min(size, peer_info.size()), peer_info.begin());
  const Result<PeerInfo> decoded = DecodePeerInfo(peer_info);
  fuzz::Require(!decoded || EncodePeerInfo(*decoded) == peer_info);
  return 0;
}
