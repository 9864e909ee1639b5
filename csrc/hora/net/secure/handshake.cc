#include "hora/net/secure/handshake.h"

#include <poll.h>

#include <utility>
#include <vector>

#include "hora/base/check.h"
#include "hora/base/format.h"
#include "hora/net/secure/hello.h"
#include "hora/net/secure/records.h"
#include "hora/net/secure/tls_session.h"
#include "hora/net/socket/io.h"
#include "hora/net/socket/tcp_socket.h"

namespace hora {
namespace {

using Role = Handshake::Role;
using Progress = Handshake::Progress;

constexpr std::size_t kProofBytes = kPeerInfoBytes + sizeof(Digest);

// These strings are HMAC input and thus part of the wire format.
std::string_view RoleLabel(Role role) { return role == Role::kDialer ? "dialler" : "listener"; }

Role Opposite(Role role) { return role == Role::kDialer ? Role::kListener : Role::kDialer; }

// Only an orderly close before the peer's hello suggests that the peer is not in the job.
Status ExplainReceiveError(const Status& error, bool has_valid_hello,
                           const JobCredentials& credentials) {
  std::string cause = "the peer has exited, or it rejected this process (see its log)";
  if (error.reason() == ErrorReason::kConnectionReset) {
    cause = "the network, a firewall or the peer has ended the connection";
  } else if (!has_valid_hello) {
    cause = fmt::format(
        "the peer is not a member of job '{}', or it rejected this process (see its log)",
        credentials.job_id);
  }
  return Error(error, "{} during the handshake: {}", error.message(), cause);
}

}  // namespace

// The messages are, in order: dialer's hello, listener's hello, dialer's proof, listener's proof.
// A proof is a PeerInfo followed by an HMAC of the transcript and that PeerInfo. With TLS, which
// already authenticates both ends, the proof is the PeerInfo alone.
Handshake::Handshake(UniqueFd socket, const Options& options)
    : socket_(std::move(socket)),
      options_(options),
      peer_name_(options.peer_name.empty() ? PeerName(socket_.get()) : options.peer_name),
      outbox_(kHelloBytes + kProofBytes),
      inbox_(kHelloBytes) {}
Handshake::~Handshake() = default;
Handshake::Handshake(Handshake&&) noexcept = default;

Progress Handshake::Advance() {
  if (step_ == Step::kDone) return Progress::kDone;
  if (step_ == Step::kFailed) return Progress::kFailed;
  Result<Progress> progress = Continue();
  if (progress) return *progress;
  step_ = Step::kFailed;
  failure_ = WithPeerName(peer_name_, progress.error());
  return Progress::kFailed;
}

Result<Progress> Handshake::Continue() {
  if (step_ == Step::kStart) {
    if (Status status = Start(); !status.ok()) return Fail(std::move(status));
  }
  for (;;) {
    Result<bool> sent = Send();
    // The reason for rejecting the peer takes precedence over a failure to send the last message.
    if (step_ == Step::kFinalFlush && !rejection_.ok() && (!sent || *sent)) return Fail(rejection_);
    if (!sent) return Fail(std::move(sent.error()));
    if (!*sent) return Progress::kWantsWrite;
    if (step_ == Step::kFinalFlush) {
      step_ = Step::kDone;
      return Progress::kDone;
    }
    Status status;
    if (step_ == Step::kTls) {
      Result<Progress> tls = tls_->Advance(fd());
      if (!tls) return tls;
      if (*tls != Progress::kDone) return *tls;
      is_authenticated_ = true;
      status = FinishTls();
    } else {
      const std::size_t wanted = step_ == Step::kHello ? kHelloBytes
                                 : is_tls()            ? kPeerInfoBytes
                                                       : kProofBytes;
      Result<bool> complete = Receive(wanted);
      if (!complete) return Fail(std::move(complete.error()));
      if (!*complete) return Progress::kWantsRead;
      status = step_ == Step::kHello ? HandleHello() : HandleProof();
      inbox_.Drop(wanted);
    }
    if (!status.ok()) return Fail(std::move(status));
  }
}

NetworkHello Handshake::LocalHello() const {
  return {.security_mode = options_.security_mode,
          .role = options_.role,
          .job_id = options_.credentials.job_id,
          .nonce = nonce_};
}

Status Handshake::Start() {
  Result<Nonce> nonce = RandomNonce();
  if (!nonce) return std::move(nonce.error());
  nonce_ = *nonce;
  Result<HelloBytes> bytes = EncodeHello(LocalHello(), options_.credentials.key);
  if (!bytes) return std::move(bytes.error());
  transcript_.assign(bytes->begin(), bytes->end());
  if (is_dialer()) outbox_.Append(*bytes);
  step_ = Step::kHello;
  return Status::Ok();
}

Result<bool> Handshake::Send() {
  if (records_ == nullptr || !is_tls()) return outbox_.SendTo(fd());
  while (!outbox_.empty()) {
    Result<std::size_t> taken = records_->Write(fd(), outbox_.held());
    if (!taken) return Fail(std::move(taken.error()));
    if (*taken == 0) return false;
    outbox_.Drop(*taken);
  }
  return records_->Flush(fd());
}

Result<bool> Handshake::Receive(std::size_t bytes) {
  while (inbox_.held().size() < bytes) {
    const auto missing = inbox_.Room().first(bytes - inbox_.held().size());
    Result<std::size_t> got = records_ != nullptr && is_tls() ? records_->Read(fd(), missing)
                                                              : ReceiveSome(fd(), missing);
    if (!got) return Fail(ExplainReceiveError(got.error(), has_valid_hello_, options_.credentials));
    if (*got == 0) return false;
    inbox_.Add(*got);
    // Reject other protocols at their first bytes: such a client may never send kHelloBytes bytes.
    if (step_ == Step::kHello && !MayBeHello(inbox_.held())) {
      return Fail(Status(StatusCode::kPeerFailed, "the peer does not use hora's protocol"));
    }
  }
  return true;
}

Status Handshake::HandleHello() {
  HelloBytes received;
  std::copy_n(inbox_.held().begin(), received.size(), received.begin());
  Result<NetworkHello> hello = CheckHello(received, LocalHello(), options_.credentials.key);
  if (!is_dialer()) {
    // Reply even to a peer that will be rejected, so that it can report the mismatch too.
    outbox_.Append(transcript_);
    if (!hello) {
      rejection_ = std::move(hello.error());
      step_ = Step::kFinalFlush;
      return Status::Ok();
    }
    transcript_.insert(transcript_.begin(), received.begin(), received.end());
  } else {
    if (!hello) return std::move(hello.error());
    transcript_.insert(transcript_.end(), received.begin(), received.end());
  }
  has_valid_hello_ = true;
  return StartAuthentication();
}

Status Handshake::StartAuthentication() {
  step_ = Step::kProof;
  if (!is_tls()) return is_dialer() ? QueueProof() : Status::Ok();
  Result<SecretKey> key = Derive("hora tls 1.3 key");
  if (!key) return std::move(key.error());
  Result<std::unique_ptr<TlsSession>> session = TlsSession::Open(options_.role, std::move(*key));
  if (!session) return std::move(session.error());
  tls_ = std::move(*session);
  step_ = Step::kTls;
  return Status::Ok();
}

Status Handshake::FinishTls() {
  records_ = std::move(tls_);
  // The peer may already use the connection when this end abandons the handshake. It would take
  // close_notify for an exit, so only a channel from Take sends that.
  records_->resets_on_close = true;
  step_ = Step::kProof;
  return is_dialer() ? QueueProof() : Status::Ok();
}

Result<Digest> Handshake::ComputeProof(Role role, std::span<const std::byte> peer_info) {
  const Result<SecretKey> key = Derive("hora proof");
  if (!key) return Fail(key.error());
  const auto label = std::as_bytes(std::span(RoleLabel(role)));
  std::vector<std::byte> message(label.begin(), label.end());
  message.insert(message.end(), peer_info.begin(), peer_info.end());
  return Hmac(key->bytes(), message);
}

Status Handshake::QueueProof() {
  if (!is_dialer()) options_.self.channel_id = peer_.channel_id;
  const PeerInfoBytes peer_info = EncodePeerInfo(options_.self);
  outbox_.Append(peer_info);
  if (is_tls()) return Status::Ok();
  const Result<Digest> digest = ComputeProof(options_.role, peer_info);
  if (!digest) return digest.error();
  outbox_.Append(*digest);
  transcript_.insert(transcript_.end(), peer_info.begin(), peer_info.end());
  return Status::Ok();
}

Status Handshake::HandleProof() {
  PeerInfoBytes peer_info;
  std::copy_n(inbox_.held().begin(), peer_info.size(), peer_info.begin());
  if (!is_tls()) {
    const Result<Digest> expected = ComputeProof(Opposite(options_.role), peer_info);
    if (!expected) return expected.error();
    if (!SameBytes(*expected, inbox_.held().subspan(kPeerInfoBytes, sizeof(Digest)))) {
      return Error(StatusCode::kPeerFailed,
                   "the peer failed to prove that it has the key of job '{}'",
                   options_.credentials.job_id);
    }
    is_authenticated_ = true;
    transcript_.insert(transcript_.end(), peer_info.begin(), peer_info.end());
  }
  Result<PeerInfo> peer = DecodePeerInfo(peer_info);
  if (!peer) return std::move(peer.error());
  peer_ = *peer;
  if (is_dialer() && peer_.channel_id != options_.self.channel_id) {
    return Error(StatusCode::kPeerFailed, "the peer replied with a different channel id");
  }
  if (!is_dialer()) {
    if (Status status = QueueProof(); !status.ok()) return status;
  }
  step_ = Step::kFinalFlush;
  if (!is_tls()) records_ = MakeChecksumRecords();
  return Status::Ok();
}

Channel Handshake::Take() {
  Check(step_ == Step::kDone && records_ != nullptr,
        "Handshake::Take must be called once, after kDone");
  records_->resets_on_close = false;
  return Channel(std::move(socket_), peer_name_, options_.security_mode, std::move(records_));
}

Result<Channel> Handshake::Run(UniqueFd socket, const Options& options, TimePoint deadline,
                               PeerInfo* peer) {
  Handshake handshake(std::move(socket), options);
  for (;;) {
    const Progress progress = handshake.Advance();
    if (progress == Progress::kFailed) return Fail(handshake.failure());
    if (progress == Progress::kDone) break;
    const short events = progress == Progress::kWantsRead ? POLLIN : POLLOUT;
    const bool late = Now() >= deadline;
    if (late || !AwaitSocket(handshake.fd(), events, deadline)) {
      return Fail(Error(StatusCode::kTimeout,
                        "{}: the handshake timed out; the peer is not a member of "
                        "job '{}', or is overloaded",
                        handshake.peer_name_, options.credentials.job_id));
    }
  }
  if (peer != nullptr) *peer = handshake.peer();
  return handshake.Take();
}

}  // namespace hora
