// Messages of the local rendezvous. They are fixed-size structs sent as raw bytes over Unix
// sockets; a version number detects incompatible builds.
#pragma once

#include <sys/socket.h>

#include <cstddef>
#include <cstdint>
#include <span>

#include "hora/base/result.h"
#include "hora/base/status_record.h"
#include "hora/base/unique_fd.h"
#include "hora/membership/local/host_group.h"

namespace hora {

inline constexpr std::uint32_t kRendezvousVersion = 5;

// A rank's first message. `magic`, `version` and `key` have the same offsets in every version, so
// that a member of the job can be notified of a version mismatch.
struct Hello {
  static constexpr std::uint64_t kMagic = 0x6f6c'6c65'6861'726f;  // "orahello" in memory
  static constexpr std::int32_t kNoRank = -1;  // the sender does not join; a kError message follows

  std::uint64_t magic = kMagic;
  std::uint32_t version = kRendezvousVersion;
  std::uint32_t reserved = 0;
  KeyBytes key{};
  std::int32_t rank = 0;
  std::int32_t size = 0;
  std::int32_t pid = 0;
  std::uint32_t reserved_too = 0;
};
static_assert(sizeof(Hello) == 64);

enum class LocalMessageKind : std::uint32_t {
  kWelcome = 1,  // from rank 0, with the descriptor of the board to attach
  kReady = 2,    // to rank 0: the board is attached
  kGo = 3,       // from rank 0: all ranks are ready
  kError = 4,    // either direction: the rendezvous failed with `error`
};

// The format of every message after the hello.
struct LocalRendezvousMessage {
  LocalMessageKind kind = LocalMessageKind::kError;
  std::uint32_t reserved = 0;
  std::int32_t pid = 0;
  std::int32_t size = 0;
  std::uint64_t generation = 0;
  Tunables tunables;
  StatusRecord error;

  static LocalRendezvousMessage FromError(const Status& cause);
  Status cause() const;  // for kError
};

// Sends `message`, with the descriptor `passed_fd` unless it is negative. Fails instead of
// blocking, because messages are much smaller than a socket buffer.
Status SendMessage(int fd, std::span<const std::byte> message, int passed_fd = -1);

template <class Message>
Status SendMessage(int fd, const Message& message, int passed_fd = -1) {
  return SendMessage(fd, std::as_bytes(std::span(&message, 1)), passed_fd);
}

enum class Progress : std::uint8_t { kIncomplete, kComplete, kClosed };

// Assembles one message from a non-blocking socket.
class MessageReader {
 public:
  // Reads the available bytes into `message`. A connection error is also kClosed. After kComplete,
  // the next call starts a new message.
  Progress Read(int fd, std::span<std::byte> message);
  UniqueFd TakePassedFd() { return std::move(passed_fd_); }
  bool descriptor_lost() const { return descriptor_lost_; }  // this process is out of descriptors

 private:
  std::size_t received_ = 0;
  UniqueFd passed_fd_;
  bool descriptor_lost_ = false;
};

// The credentials of the peer of a Unix socket (SO_PEERCRED).
struct PeerIdentity {
  int pid = 0;  // 0 if the peer is in a PID namespace that this process cannot see
  bool same_user = false;
};
PeerIdentity IdentityOf(int fd);

}  // namespace hora
