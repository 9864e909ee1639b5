// The handshake that authenticates a connection and turns it into a Channel.
#pragma once

#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/base/unique_fd.h"
#include "hora/net/secure/channel.h"
#include "hora/net/secure/crypto.h"
#include "hora/net/secure/job_key.h"
#include "hora/net/socket/fixed_buffer.h"

namespace hora {

struct NetworkHello;
class TlsSession;

// Increase this after a change to a wire format, or to the messages that a collective exchanges.
inline constexpr std::uint32_t kNetworkVersion = 12;
// The time in which a new connection must send its hello.
inline constexpr Duration kHandshakeTimeout = std::chrono::seconds(2);

// Identifies the use of a channel. Two ranks have at most one channel per id.
struct ChannelId {
  enum class Kind : std::uint8_t {
    kStore = 1,
    kControl = 2,
    kHeartbeat = 3,
    kData = 4,
    kParameters = 5,  // to a parameter server
  };

  Kind kind = Kind::kStore;
  std::uint8_t lane = 0;       // kData: a Lane
  std::uint16_t stripe = 0;    // kData: index among parallel sockets
  std::int32_t listener = -1;  // the rank that the dialer expects; -1: any
  bool resumes = false;        // the channel replaces an earlier one

  friend auto operator<=>(const ChannelId&, const ChannelId&) = default;
};

// The authenticated identity that each end sends in the handshake.
struct PeerInfo {
  std::int32_t rank = -1;        // -1: not a rank (a launcher)
  std::uint64_t generation = 0;  // kStore: the JobAttempt number
  ChannelId channel_id;
};

// Each end first sends a fixed-size hello (see hello.h) and reads nothing before the peer's hello.
// Received lengths are untrusted until the peer has proved that it has the job key. With kTls, the
// ends then run TLS 1.3 with an external pre-shared key derived from the job key. Otherwise each
// end sends an HMAC-SHA-256 of both hellos, its role and the PeerInfo. Keys are derived from the
// transcript (HKDF, RFC 5869). Both ends must request the same security mode.
//
// Owns the socket until Take. Not thread-safe. Only Run blocks.
class Handshake {
 public:
  enum class Role : std::uint8_t { kDialer, kListener };
  enum class Progress : std::uint8_t { kWantsRead, kWantsWrite, kDone, kFailed };

  struct Options {
    Role role = Role::kDialer;
    SecurityMode security_mode = SecurityMode::kTls;
    JobCredentials credentials;
    PeerInfo self;            // a listener adopts the dialer's channel id
    std::string peer_name{};  // the address that errors start with; empty: PeerName(socket)
  };

  Handshake(UniqueFd socket, const Options& options);
  ~Handshake();
  Handshake(Handshake&&) noexcept;

  Progress Advance();
  int fd() const { return socket_.get(); }
  // Valid after kFailed. kInvalidArgument: the peer is in this job but has a different version or
  // security mode, so retrying is useless. kPeerFailed: the peer is not in the job or disconnected.
  const Status& failure() const { return failure_; }
  // The peer is probably in the job, but a hello can be replayed.
  bool has_valid_hello() const { return has_valid_hello_; }
  bool is_authenticated() const { return is_authenticated_; }  // the peer has proved its key
  const PeerInfo& peer() const { return peer_; }               // after kDone
  Channel Take();                                              // after kDone, once

  // Runs the whole handshake, blocking until the deadline at most.
  static Result<Channel> Run(UniqueFd socket, const Options& options, TimePoint deadline,
                             PeerInfo* peer = nullptr);

 private:
  enum class Step : std::uint8_t { kStart, kHello, kTls, kProof, kFinalFlush, kDone, kFailed };

  bool is_dialer() const { return options_.role == Role::kDialer; }
  bool is_tls() const { return options_.security_mode == SecurityMode::kTls; }

  Result<Progress> Continue();
  NetworkHello LocalHello() const;
  Status Start();
  Result<bool> Send();
  Result<bool> Receive(std::size_t bytes);
  Status HandleHello();
  Status StartAuthentication();
  Status FinishTls();
  Status QueueProof();
  Status HandleProof();
  Result<Digest> ComputeProof(Role role, std::span<const std::byte> peer_info);
  Result<SecretKey> Derive(std::string_view label) const {
    return DeriveKey(options_.credentials.key.bytes(), transcript_, label);
  }

  UniqueFd socket_;  // outlives records_
  Options options_;
  std::string peer_name_;
  Step step_ = Step::kStart;
  FixedBuffer outbox_;
  FixedBuffer inbox_;

  Nonce nonce_{};                      // of the local hello
  std::vector<std::byte> transcript_;  // the messages of both ends, the dialer's first
  std::unique_ptr<TlsSession> tls_;
  std::unique_ptr<Channel::Records> records_;

  PeerInfo peer_;
  bool has_valid_hello_ = false;
  bool is_authenticated_ = false;
  Status rejection_;  // reported once the outbox is flushed
  Status failure_;
};

}  // namespace hora
