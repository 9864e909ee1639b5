#include "hora/net/secure/tls_session.h"

#include <openssl/bio.h>
#include <openssl/err.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <bit>
#include <cstring>
#include <string_view>
#include <utility>

#include "hora/base/int_math.h"

namespace hora {
namespace {

constexpr std::string_view kIdentity = "hora";  // a fixed name for the pre-shared key

constexpr std::size_t kTlsMinBufferBytes = 4u << 10;
constexpr std::size_t kTlsMaxBufferBytes = 256u << 10;
// Bytes per send: one chunk of the transport. The kernel transmits one batch while the next one is
// encrypted.
constexpr std::size_t kTlsBatchBytes = std::size_t{16} * SSL3_RT_MAX_PLAIN_LENGTH;

Status TlsFailed(std::string_view what) {
  return Status(StatusCode::kPeerFailed, CryptoFailed(what).message());
}

struct FreeContext {
  void operator()(SSL_CTX* context) const { SSL_CTX_free(context); }
};

}  // namespace

struct TlsSession::Callbacks {
  static TlsSession& Of(const SSL* ssl) {
    return *static_cast<TlsSession*>(SSL_get_app_data(const_cast<SSL*>(ssl)));
  }

  static SSL_SESSION* MakeSession(SSL* ssl) {
    static constexpr unsigned char kAes128GcmSha256[] = {0x13, 0x01};
    SSL_SESSION* const session = SSL_SESSION_new();
    const SecretKey& key = Of(ssl).key_;
    if (session != nullptr &&
        SSL_SESSION_set1_master_key(session,
                                    reinterpret_cast<const unsigned char*>(key.bytes().data()),
                                    key.bytes().size()) == 1 &&
        SSL_SESSION_set_cipher(session, SSL_CIPHER_find(ssl, kAes128GcmSha256)) == 1 &&
        SSL_SESSION_set_protocol_version(session, TLS1_3_VERSION) == 1) {
      return session;
    }
    SSL_SESSION_free(session);
    return nullptr;
  }

  // Client side: offers the pre-shared key.
  static int UseSession(SSL* ssl, const EVP_MD* digest, const unsigned char** identity,
                        std::size_t* identity_bytes, SSL_SESSION** session) {
    *session = nullptr;
    if (digest != nullptr && EVP_MD_is_a(digest, "SHA256") != 1) return 1;
    *identity = reinterpret_cast<const unsigned char*>(kIdentity.data());
    *identity_bytes = kIdentity.size();
    *session = MakeSession(ssl);
    return *session != nullptr ? 1 : 0;
  }

  // Server side: returns the session for the offered identity, or none if it is unknown.
  static int FindSession(SSL* ssl, const unsigned char* identity, std::size_t identity_bytes,
                         SSL_SESSION** session) {
    const std::string_view offered(reinterpret_cast<const char*>(identity), identity_bytes);
    *session = offered == kIdentity ? MakeSession(ssl) : nullptr;
    return offered == kIdentity && *session == nullptr ? 0 : 1;
  }

  // The BIO only accesses the buffers. OpenSSL's socket BIO would raise SIGPIPE, and its buffering
  // BIO cannot grow with the transfers. The caller of OpenSSL holds the mutex.
  static int WriteToBuffer(BIO* bio, const char* bytes, std::size_t count,
                           std::size_t* taken) HORA_NO_THREAD_SAFETY_ANALYSIS {
    FixedBuffer& out = static_cast<TlsSession*>(BIO_get_data(bio))->out_;
    if (out.room() < count) {
      FixedBuffer larger(std::bit_ceil(out.held().size() + count));
      larger.Append(out.held());
      out = std::move(larger);
    }
    out.Append(std::as_bytes(std::span(bytes, count)));
    *taken = count;
    return 1;
  }

  static int ReadFromBuffer(BIO* bio, char* into, std::size_t count,
                            std::size_t* got) HORA_NO_THREAD_SAFETY_ANALYSIS {
    BIO_clear_retry_flags(bio);
    FixedBuffer& in = static_cast<TlsSession*>(BIO_get_data(bio))->in_;
    *got = std::min(count, in.held().size());
    if (*got == 0) {
      BIO_set_retry_read(bio);
      return 0;
    }
    std::memcpy(into, in.held().data(), *got);
    in.Drop(*got);
    return 1;
  }

  static long Control(BIO* /*bio*/, int command, long /*number*/, void* /*pointer*/) {
    return command == BIO_CTRL_FLUSH ? 1 : 0;
  }

  static BIO_METHOD* MakeMethod() {
    BIO_METHOD* const method = BIO_meth_new(BIO_get_new_index() | BIO_TYPE_SOURCE_SINK, "hora");
    if (method == nullptr) return nullptr;
    BIO_meth_set_write_ex(method, &WriteToBuffer);
    BIO_meth_set_read_ex(method, &ReadFromBuffer);
    BIO_meth_set_ctrl(method, &Control);
    return method;
  }

  static SSL_CTX* MakeContext() {
    std::unique_ptr<SSL_CTX, FreeContext> context(SSL_CTX_new(TLS_method()));
    if (context == nullptr || SSL_CTX_set_min_proto_version(context.get(), TLS1_3_VERSION) != 1 ||
        SSL_CTX_set_ciphersuites(context.get(), "TLS_AES_128_GCM_SHA256") != 1 ||
        SSL_CTX_set_num_tickets(context.get(), 0) != 1) {
      return nullptr;
    }
    // A system may prefer a curve that makes each handshake many times slower. If it forbids these
    // two, its own list stays in effect.
    if (SSL_CTX_set1_groups_list(context.get(), "X25519:P-256") != 1) ERR_clear_error();
    SSL_CTX_set_options(context.get(), SSL_OP_NO_TICKET | SSL_OP_NO_RENEGOTIATION);
    SSL_CTX_set_session_cache_mode(context.get(), SSL_SESS_CACHE_OFF);
    SSL_CTX_set_psk_use_session_callback(context.get(), &UseSession);
    SSL_CTX_set_psk_find_session_callback(context.get(), &FindSession);
    SSL_CTX_set_mode(context.get(), SSL_MODE_RELEASE_BUFFERS);  // most connections are idle
    // `in_` reads ahead instead. OpenSSL would move its whole buffer after every record.
    SSL_CTX_set_read_ahead(context.get(), 0);
    return context.release();
  }

  // Returns the context that all sessions share. It is never freed: threads may use it until exit.
  static SSL_CTX* Context() {
    static SSL_CTX* const context = MakeContext();
    return context;
  }
  static BIO_METHOD* Method() {
    static BIO_METHOD* const method = MakeMethod();
    return method;
  }
};

TlsSession::TlsSession(SecretKey key, std::uint64_t records_per_key)
    : process_(getpid()),
      records_per_key_(records_per_key),
      key_(std::move(key)),
      in_(kTlsMinBufferBytes),
      out_(kTlsMinBufferBytes) {}

TlsSession::~TlsSession() {
  // In a forked child, the connection belongs to the parent. Even SSL_free is unsafe there, because
  // another thread may have been inside OpenSSL during the fork.
  if (getpid() != process_) return;
  if (connected_fd_ >= 0 && write_failure_.ok() && !resets_on_close) {
    SSL_shutdown(ssl_);
    ERR_clear_error();
    (void)Send(connected_fd_);
  }
  SSL_free(ssl_);
}

Result<std::unique_ptr<TlsSession>> TlsSession::Open(Handshake::Role role, SecretKey key,
                                                     std::uint64_t records_per_key) {
  std::unique_ptr<TlsSession> session(new TlsSession(std::move(key), records_per_key));
  SSL_CTX* const context = Callbacks::Context();
  BIO_METHOD* const method = Callbacks::Method();
  const MutexLock lock(session->mutex_);
  session->ssl_ = context != nullptr ? SSL_new(context) : nullptr;
  BIO* const bio = method != nullptr ? BIO_new(method) : nullptr;
  if (session->ssl_ == nullptr || bio == nullptr) {
    BIO_free(bio);
    return Fail(CryptoFailed("TLS 1.3"));
  }
  BIO_set_data(bio, session.get());
  BIO_set_init(bio, 1);
  SSL* const ssl = session->ssl_;
  SSL_set_bio(ssl, bio, bio);
  SSL_set_app_data(ssl, session.get());
  if (role == Handshake::Role::kDialer) {
    // Verify with no trusted certificates, so that the listener must use the pre-shared key.
    SSL_set_verify(ssl, SSL_VERIFY_PEER, nullptr);
    SSL_set_connect_state(ssl);
  } else {
    SSL_set_accept_state(ssl);
  }
  return session;
}

Result<Handshake::Progress> TlsSession::Advance(int fd) {
  const MutexLock lock(mutex_);
  for (;;) {
    ERR_clear_error();
    const int reason = SSL_get_error(ssl_, SSL_do_handshake(ssl_));
    // Send before checking for failure, so that a TLS alert reaches the peer.
    Result<bool> sent = Send(fd);
    if (reason != SSL_ERROR_NONE && reason != SSL_ERROR_WANT_READ) {
      return Fail(TlsFailed("the TLS handshake failed"));
    }
    if (!sent) return Fail(std::move(sent.error()));
    if (!*sent) return Handshake::Progress::kWantsWrite;
    if (reason == SSL_ERROR_NONE) break;
    Result<std::size_t> got = Receive(fd);
    if (!got) return Fail(std::move(got.error()));
    if (*got == 0) return Handshake::Progress::kWantsRead;
  }
  if (SSL_session_reused(ssl_) != 1) {
    return Fail(Status(StatusCode::kPeerFailed, "the TLS handshake did not use the job key"));
  }
  connected_fd_ = fd;
  return Handshake::Progress::kDone;
}

Result<std::size_t> TlsSession::Write(int fd, std::span<const std::byte> bytes, bool continues) {
  const MutexLock lock(mutex_);
  std::size_t taken = 0;
  // A batch starts only in an empty buffer or after a prefix, which bounds the size of the buffer.
  Result<bool> sent = holds_prefix_ && write_failure_.ok() ? true : Send(fd);
  while (sent && *sent && taken < bytes.size()) {
    const auto batch = bytes.subspan(taken, std::min(bytes.size() - taken, kTlsBatchBytes));
    write_failure_ = Encrypt(batch);
    if (write_failure_.ok()) taken += batch.size();
    // A short header shares the system call of its payload.
    holds_prefix_ = continues && write_failure_.ok() && out_.held().size() <= kTlsMinBufferBytes;
    if (!holds_prefix_) sent = Send(fd, continues || taken < bytes.size());
  }
  // Report the accepted bytes first; the next call gets the same error.
  if (!sent && taken == 0) return Fail(std::move(sent.error()));
  return taken;
}

Result<bool> TlsSession::Flush(int fd) {
  const MutexLock lock(mutex_);
  return Send(fd);
}

Result<std::size_t> TlsSession::Read(int fd, std::span<std::byte> into, bool stops_at_long_record) {
  const MutexLock lock(mutex_);
  std::span<std::byte> rest = into;
  bool drained = false;  // the socket had less data than the buffer could take
  ERR_clear_error();     // once for all records: it takes a tenth as long as decrypting one
  while (!rest.empty() && read_failure_.ok()) {
    const auto pending = static_cast<std::size_t>(SSL_pending(ssl_));
    const bool may_stop = stops_at_long_record && rest.size() < into.size();
    if (may_stop && pending >= kLongRecordBytes) break;
    if (may_stop && pending == 0 && !in_.empty()) {
      Decrypt(fd, {});  // reveals the length of the next record
    } else if (!in_.empty() || pending > 0) {
      rest = rest.subspan(Decrypt(fd, rest));
    } else if (drained) {
      break;
    } else {
      Result<std::size_t> got = Receive(fd);
      if (!got) read_failure_ = std::move(got.error());
      drained = in_.room() > 0;
    }
  }
  // Only OpenSSL can tell whether the buffer holds a complete record with data.
  if (read_failure_.ok() && !in_.empty() && SSL_pending(ssl_) == 0) Decrypt(fd, {});
  // The data that precedes a failure is returned first, and the error then counts as unread.
  const bool fails = rest.size() == into.size() && !read_failure_.ok();
  has_unread_.store(read_failure_.ok() ? SSL_pending(ssl_) > 0 : !fails, std::memory_order_relaxed);
  if (fails) return Fail(read_failure_);
  return into.size() - rest.size();
}

Result<bool> TlsSession::Send(int fd, bool continues) {
  holds_prefix_ = false;
  if (!write_failure_.ok()) return Fail(write_failure_);
  return out_.SendTo(fd, continues);
}

// Fills `in_`, which must be empty. Enlarges it first if the previous call filled it completely.
Result<std::size_t> TlsSession::Receive(int fd) {
  if (in_was_full_ && in_.room() < kTlsMaxBufferBytes) {
    in_ = FixedBuffer(4 * in_.room());
    KeepRecordBuffers();
  }
  Result<std::size_t> got = ReceiveSome(fd, in_.Room());
  has_ended = !got;
  in_.Add(got.value_or(0));
  in_was_full_ = in_.room() == 0;
  return got;
}

// A connection that carries large messages would otherwise allocate a buffer for every record.
void TlsSession::KeepRecordBuffers() { SSL_clear_mode(ssl_, SSL_MODE_RELEASE_BUFFERS); }

Status TlsSession::Encrypt(std::span<const std::byte> bytes) {
  ERR_clear_error();
  if (bytes.size() > SSL3_RT_MAX_PLAIN_LENGTH) KeepRecordBuffers();
  if (records_with_key_ >= records_per_key_) {  // OpenSSL does not update keys by itself
    if (SSL_key_update(ssl_, SSL_KEY_UPDATE_NOT_REQUESTED) != 1) {
      return TlsFailed("cannot update the TLS key");
    }
    records_with_key_ = 0;
  }
  records_with_key_ += CeilDivide(bytes.size(), SSL3_RT_MAX_PLAIN_LENGTH);
  std::size_t written = 0;
  if (SSL_write_ex(ssl_, bytes.data(), bytes.size(), &written) == 1) return Status::Ok();
  return TlsFailed("cannot write a TLS record");
}

// Returns the number of bytes that it stored in `into`. If `into` is empty, decrypts the next
// record and leaves its data in OpenSSL. Sets read_failure_ if the stream has ended. OpenSSL's
// error queue must be empty.
std::size_t TlsSession::Decrypt(int fd, std::span<std::byte> into) {
  std::byte next{};
  std::size_t count = 0;
  const int result = into.empty() ? SSL_peek_ex(ssl_, &next, 1, &count)
                                  : SSL_read_ex(ssl_, into.data(), into.size(), &count);
  if (result == 1) return std::min(count, into.size());
  const int reason = SSL_get_error(ssl_, result);
  if (reason == SSL_ERROR_ZERO_RETURN) {
    read_failure_ = Status(StatusCode::kPeerFailed, "connection closed by peer");
  } else if (reason != SSL_ERROR_WANT_READ) {
    read_failure_ = TlsFailed("cannot read a TLS record");
    (void)Send(fd);  // OpenSSL's alert
    write_failure_ = read_failure_;
    shutdown(fd, SHUT_RDWR);
  }
  return 0;
}

}  // namespace hora
