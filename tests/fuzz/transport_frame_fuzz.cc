// Fuzzes the frames of TcpTransport with bytes from an authenticated peer.
#include <sys/epoll.h>

#include <algorithm>
#include <vector>

#include "fuzz_input.h"
#include "hora/net/transport/link_table.h"

int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace hora;
  const auto bytes = fuzz::Input(data, size).rest();
  if (bytes.size() >= kFrameHeaderBytes) {
    const auto header = bytes.first<kFrameHeaderBytes>();
    const Result<TransportFrame> frame = DecodeTransportFrame(header);
    fuzz::Require(!frame || std::ranges::equal(EncodeTransportFrame(*frame), header));
  }

  const SocketAddress address = *SocketAddress::Parse("127.0.0.1:1");
  LinkTable links({.bind = {address}}, UniqueFd(epoll_create1(EPOLL_CLOEXEC)));
  links.SetAddresses({{address}, {address}}, {});
  TransportContext& context = links.OpenContext({.context = 1});
  auto [member, own] = fuzz::ChannelPair(SecurityMode::kChecksum);
  Connector::Results connections;
  connections.accepted.push_back({{.peer = 1}, std::move(own)});
  links.HandleConnections(std::move(connections));

  constexpr std::uint64_t kReceives = 4;
  std::vector<std::vector<std::byte>> buffers(kReceives, std::vector<std::byte>(8));
  buffers.back() = std::vector<std::byte>(1000);  // long enough to be packed
  for (std::uint64_t id = 0; id < kReceives; ++id) {
    links.Receive(context, 1, {.operation = id}, {.id = id, .into = ByteStream({buffers[id]})});
  }
  fuzz::SendAndClose(std::move(member), bytes);
  const auto read_all = [&] {
    for (bool has_read = true; has_read;) {
      has_read = false;
      links.HandleEvents({.peer = 1}, EPOLLIN);
      while (const auto transfer = links.BeginTransfer()) {
        has_read |= transfer->connection->Transfer() > 0;
        links.EndTransfer(*transfer);
      }
    }
  };
  read_all();
  // The link takes the end of the stream for a reset, and dials again.
  Connector::Results refusal;
  refusal.dialed.push_back({{.peer = 1}, Fail(Status(StatusCode::kPeerFailed, "no listener"))});
  links.HandleConnections(std::move(refusal));
  read_all();

  // The connection has ended, so every receive has completed, and only once.
  std::vector<Completion> completions;
  context.completions.Take(completions);
  fuzz::Require(completions.size() == kReceives);
  links.Retire(context, 2 * kReceives);
  links.CloseContext(context);
  return 0;
}
