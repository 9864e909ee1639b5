// SecurityMode::kTls: a TLS 1.3 connection with a pre-shared key, over a non-blocking socket.
#pragma once

#include <openssl/ssl.h>
#include <sys/types.h>

#include <atomic>
#include <cstdint>
#include <memory>

#include "hora/base/mutex.h"
#include "hora/net/secure/crypto.h"
#include "hora/net/secure/handshake.h"
#include "hora/net/secure/records.h"
#include "hora/net/socket/fixed_buffer.h"

namespace hora {

// AES-GCM is safe for 2^24.5 full records under one key (RFC 8446, 5.5).
inline constexpr std::uint64_t kTlsRecordsPerKey = 1u << 22;

// OpenSSL runs the handshake and the record layer. No certificates are configured, so a completed
// handshake proves that both ends have the key.
//
// OpenSSL reads from and writes to two buffers, so that one system call transfers many records.
// Each buffer grows with the transfers, up to 256 KiB. A mutex protects the connection, because
// OpenSSL does not allow a read and a write at the same time. No call waits for the peer.
class TlsSession final : public Channel::Records {
 public:
  // Updates the sending key once it has protected `records_per_key` records.
  static Result<std::unique_ptr<TlsSession>> Open(
      Handshake::Role role, SecretKey key, std::uint64_t records_per_key = kTlsRecordsPerKey);
  // Sends close_notify if the socket has room for it, so the socket must still be open. Sends
  // nothing in a forked child.
  ~TlsSession() override;

  // Continues the handshake. The other methods may be called once it has returned kDone.
  Result<Handshake::Progress> Advance(int fd);

  Result<std::size_t> Write(int fd, std::span<const std::byte> bytes,
                            bool continues = false) override;
  Result<std::size_t> Read(int fd, std::span<std::byte> into,
                           bool stops_at_long_record = false) override;
  Result<bool> Flush(int fd) override;
  bool HasUnread() const override { return has_unread_.load(std::memory_order_relaxed); }

 private:
  struct Callbacks;  // called by OpenSSL

  TlsSession(SecretKey key, std::uint64_t records_per_key);

  Result<bool> Send(int fd, bool continues = false) HORA_REQUIRES(mutex_);
  Result<std::size_t> Receive(int fd) HORA_REQUIRES(mutex_);
  void KeepRecordBuffers() HORA_REQUIRES(mutex_);
  Status Encrypt(std::span<const std::byte> bytes) HORA_REQUIRES(mutex_);
  std::size_t Decrypt(int fd, std::span<std::byte> into) HORA_REQUIRES(mutex_);

  const pid_t process_;
  const std::uint64_t records_per_key_;
  SecretKey key_;
  int connected_fd_ = -1;  // set when the handshake is complete
  std::atomic<bool> has_unread_{false};

  Mutex mutex_;
  SSL* ssl_ HORA_GUARDED_BY(mutex_) = nullptr;  // owned
  FixedBuffer in_ HORA_GUARDED_BY(mutex_);      // received records that OpenSSL has not read yet
  FixedBuffer out_ HORA_GUARDED_BY(mutex_);     // records that are not sent yet
  bool holds_prefix_ HORA_GUARDED_BY(mutex_) = false;  // `out_` waits for the promised Write
  bool in_was_full_ HORA_GUARDED_BY(mutex_) = false;
  std::uint64_t records_with_key_ HORA_GUARDED_BY(mutex_) = 0;
  Status read_failure_ HORA_GUARDED_BY(mutex_);
  Status write_failure_ HORA_GUARDED_BY(mutex_);
};

}  // namespace hora
