// Reads fuzzer input and creates the connections to feed it into.
#pragma once

#include <sys/socket.h>

#include <cstddef>
#include <cstdint>
#include <cstdlib>
#include <span>
#include <utility>

#include "hora/base/unique_fd.h"
#include "hora/net/secure/channel.h"
#include "hora/net/secure/handshake.h"
#include "hora/net/socket/io.h"

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size);

namespace hora::fuzz {

class Input {
 public:
  Input(const std::uint8_t* data, std::size_t size) : rest_(std::as_bytes(std::span(data, size))) {}

  // Returns 0 if the input is exhausted.
  std::uint8_t TakeByte() {
    if (rest_.empty()) return 0;
    const auto byte = std::to_integer<std::uint8_t>(rest_.front());
    rest_ = rest_.subspan(1);
    return byte;
  }
  std::span<const std::byte> rest() const { return rest_; }

 private:
  std::span<const std::byte> rest_;
};

// Aborts if a property that must hold for every input is violated.
inline void Require(bool holds) {
  if (!holds) std::abort();
}

inline std::pair<UniqueFd, UniqueFd> SocketPair() {
  int ends[2] = {-1, -1};
  Require(socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0, ends) == 0);
  return {UniqueFd(ends[0]), UniqueFd(ends[1])};
}

inline void Feed(int fd, std::span<const std::byte> bytes) {
  if (!bytes.empty()) (void)SendSome(fd, bytes);
}

inline SecurityMode ChooseSecurityMode(std::uint8_t choice) {
  return choice % 2 == 0 ? SecurityMode::kTls : SecurityMode::kChecksum;
}

inline Handshake::Options OptionsOf(Handshake::Role role, SecurityMode security_mode) {
  KeyBytes key;
  key.fill(std::byte{0x5a});
  return {.role = role,
          .security_mode = security_mode,
          .credentials = {.job_id = "fuzz", .key = JobKey(key)},
          .self = {.rank = role == Handshake::Role::kDialer ? 1 : 0}};
}

// Returns the dialer's and the listener's end of an authenticated connection.
inline std::pair<Channel, Channel> ChannelPair(SecurityMode security_mode) {
  auto [a, b] = SocketPair();
  Handshake dialer(std::move(a), OptionsOf(Handshake::Role::kDialer, security_mode));
  Handshake listener(std::move(b), OptionsOf(Handshake::Role::kListener, security_mode));
  for (int i = 0; i < 8; ++i) {
    dialer.Advance();
    listener.Advance();
  }
  return {dialer.Take(), listener.Take()};
}

// Sends `bytes` as an authenticated peer and closes the channel.
inline void SendAndClose(Channel sender, std::span<const std::byte> bytes) {
  if (!bytes.empty()) Require(sender.Write(bytes) == bytes.size() && sender.Flush());
}

}  // namespace hora::fuzz
