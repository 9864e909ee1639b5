// Fuzzes the record layer of every security mode: valid records, then raw input on the socket.
#include <algorithm>
#include <vector>

#include "fuzz_input.h"
#include "hora/net/secure/channel.h"

namespace {

// Requires that the valid data arrives unchanged and that nothing else is delivered, except with
// kChecksum, whose records can be forged. Requires that HasUnread is true only if Read makes
// progress.
void ReadToTheEnd(hora::Channel& channel, std::span<const std::byte> sent, std::size_t read_bytes) {
  std::vector<std::byte> got(1u << 16);
  std::size_t delivered = 0;
  for (;;) {
    const auto into = std::span(got).subspan(0, std::min(read_bytes, got.size()));
    const bool had_unread = channel.HasUnread();
    const auto count = channel.Read(into);
    if (count && *count == 0) hora::fuzz::Require(!had_unread && !channel.HasUnread());
    if (!count || *count == 0) break;
    for (std::size_t i = 0; i < *count && delivered + i < sent.size(); ++i) {
      hora::fuzz::Require(got[i] == sent[delivered + i]);
    }
    delivered += *count;
  }
  hora::fuzz::Require(delivered >= sent.size());
  hora::fuzz::Require(delivered == sent.size() ||
                      channel.security_mode() == hora::SecurityMode::kChecksum);
}

}  // namespace

int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace hora;
  fuzz::Input input(data, size);
  const SecurityMode security_mode = fuzz::ChooseSecurityMode(input.TakeByte());
  const std::size_t read_bytes = 1 + std::size_t{input.TakeByte()} * 37;
  const std::size_t wanted_bytes = input.TakeByte();
  const std::size_t valid_bytes = std::min(wanted_bytes, input.rest().size());

  auto [sender, receiver] = fuzz::ChannelPair(security_mode);
  const auto sent = input.rest().first(valid_bytes);
  fuzz::Require(sender.Write(sent) == valid_bytes && sender.Flush());
  fuzz::Feed(sender.fd(), input.rest().subspan(valid_bytes));
  ReadToTheEnd(receiver, sent, read_bytes);
  return 0;
}
