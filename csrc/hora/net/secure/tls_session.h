// TLS 1.3 with a pre-shared key over a non-blocking socket.
#pragma once

#include <openssl/ssl.h>

#include <memory>
#include <mutex>

#include "hora/base/thread_annotations.h"
#include "hora/net/secure/handshake.h"
#include "hora/net/secure/records.h"
#include "hora/net/socket/fixed_buffer.h"

namespace hora {

// Runs the TLS handshake on one thread, then serves as a Channel's record layer. A mutex, never
// held during a wait, lets a writing and a reading thread share the OpenSSL state. No certificates
// are configured, so a completed handshake proves that both ends have the key.
class TlsSession final : public Channel::Records {
 public:
  static Result<std::unique_ptr<TlsSession>> Open(Handshake::Role role, SecretKey key);
  ~TlsSession() override;

  Result<Handshake::Progress> Advance(int fd);

  Result<std::size_t> Write(int fd, std::span<const std::byte> bytes) override;
  Result<std::size_t> Read(int fd, std::span<std::byte> into) override;
  Result<bool> Flush(int fd) override;
  bool HasUnread() const override;

 private:
  struct Callbacks;  // called by OpenSSL, with mutex_ held
  struct Free {
    void operator()(SSL* ssl) const { SSL_free(ssl); }
  };

  explicit TlsSession(SecretKey key);
  Status Encrypt(std::span<const std::byte> bytes);
  Status SessionError(std::string_view what);

  mutable std::mutex mutex_;
  std::unique_ptr<SSL, Free> ssl_ HORA_GUARDED_BY(mutex_);
  SecretKey key_ HORA_GUARDED_BY(mutex_);      // zeroed after the handshake
  FixedBuffer out_ HORA_GUARDED_BY(mutex_);    // encrypted records not yet sent
  int fd_ HORA_GUARDED_BY(mutex_) = -1;        // the socket of the current call
  Status read_error_ HORA_GUARDED_BY(mutex_);  // the socket's read error
  // True if the socket had no data and OpenSSL has not buffered a complete record.
  bool drained_ HORA_GUARDED_BY(mutex_) = true;
  std::uint64_t records_ HORA_GUARDED_BY(mutex_) = 0;  // written with the current key
};

}  // namespace hora
