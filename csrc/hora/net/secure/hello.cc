#include "hora/net/secure/hello.h"

#include <algorithm>
#include <cstring>

#include "hora/base/format.h"
#include "hora/net/socket/byte_order.h"

namespace hora {
namespace {

constexpr std::array<char, 8> kMagic{'h', 'o', 'r', 'a', 'n', 'e', 't', '\0'};
constexpr std::size_t kVersionAt = 8;
constexpr std::size_t kSecurityModeAt = 12;
constexpr std::size_t kRoleAt = 13;
constexpr std::size_t kIdLengthAt = 14;
constexpr std::size_t kIdAt = 16;
constexpr std::size_t kNonceAt = kIdAt + kMaxJobIdBytes;
constexpr std::size_t kTagAt = kNonceAt + sizeof(Nonce);
constexpr std::size_t kTagBytes = kHelloBytes - kTagAt;
static_assert(kTagBytes == 16);

// The tag is the first kTagBytes of this digest.
Result<Digest> DigestOf(const HelloBytes& hello, const JobKey& key) {
  const Result<SecretKey> tag_key =
      DeriveKey(key.bytes(), std::as_bytes(std::span(kMagic)), "hora hello");
  if (!tag_key) return Fail(tag_key.error());
  return Hmac(tag_key->bytes(), std::span(hello).first(kTagAt));
}

// The job id is untrusted and appears in messages, so unprintable characters become '?'.
std::string JobIdOf(const HelloBytes& hello) {
  const auto length = std::min(std::to_integer<std::size_t>(hello[kIdLengthAt]), kMaxJobIdBytes);
  std::string id(reinterpret_cast<const char*>(hello.data() + kIdAt), length);
  const auto is_unprintable = [](char each) { return each < ' ' || each > '~'; };
  std::ranges::replace_if(id, is_unprintable, '?');
  return id;
}

Status WrongJobError(const std::string& peer_job, const std::string& local_job) {
  constexpr std::string_view kHint =
      "if a secret file was given, it must be the same on all hosts (--secret-file)";
  if (peer_job == local_job) {
    return Error(StatusCode::kPeerFailed, "the peer claims job '{}' but does not have its key; {}",
                 local_job, kHint);
  }
  return Error(StatusCode::kPeerFailed,
               "the peer belongs to job '{}', this process to job '{}'; {}", peer_job, local_job,
               kHint);
}

}  // namespace

std::string_view ToString(SecurityMode security_mode) {
  switch (security_mode) {
    case SecurityMode::kTls:
      return "tls";
    case SecurityMode::kChecksum:
      return "auth";
  }
  return "unknown";
}

Result<HelloBytes> EncodeHello(const NetworkHello& hello, const JobKey& key) {
  if (hello.job_id.empty() || hello.job_id.size() > kMaxJobIdBytes) {
    return Fail(Error(StatusCode::kInvalidArgument,
                      "invalid job id: expected 1 to {} bytes, got {}", kMaxJobIdBytes,
                      hello.job_id.size()));
  }
  HelloBytes bytes{};
  std::memcpy(bytes.data(), kMagic.data(), kMagic.size());
  StoreLittle(std::span(bytes).subspan(kVersionAt), hello.version);
  bytes[kSecurityModeAt] = static_cast<std::byte>(hello.security_mode);
  bytes[kRoleAt] = static_cast<std::byte>(hello.role);
  bytes[kIdLengthAt] = static_cast<std::byte>(hello.job_id.size());
  std::memcpy(bytes.data() + kIdAt, hello.job_id.data(), hello.job_id.size());
  std::copy(hello.nonce.begin(), hello.nonce.end(), bytes.begin() + kNonceAt);
  const Result<Digest> digest = DigestOf(bytes, key);
  if (!digest) return Fail(digest.error());
  std::copy_n(digest->begin(), kTagBytes, bytes.begin() + kTagAt);
  return bytes;
}

bool MayBeHello(std::span<const std::byte> first_bytes) {
  const std::size_t count = std::min(first_bytes.size(), kMagic.size());
  return std::memcmp(first_bytes.data(), kMagic.data(), count) == 0;
}

Result<NetworkHello> CheckHello(const HelloBytes& received, const NetworkHello& local,
                                const JobKey& key) {
  if (!MayBeHello(received)) {
    return Fail(Status(StatusCode::kPeerFailed, "the peer does not use hora's protocol"));
  }
  const Result<Digest> digest = DigestOf(received, key);
  if (!digest) return Fail(digest.error());
  NetworkHello hello{.version = LoadLittle<std::uint32_t>(std::span(received).subspan(kVersionAt)),
                     .security_mode = static_cast<SecurityMode>(received[kSecurityModeAt]),
                     .role = static_cast<Handshake::Role>(received[kRoleAt]),
                     .job_id = JobIdOf(received),
                     .nonce = {}};
  std::copy_n(received.begin() + kNonceAt, hello.nonce.size(), hello.nonce.begin());
  if (!SameBytes(std::span(*digest).first(kTagBytes), std::span(received).subspan(kTagAt))) {
    return Fail(WrongJobError(hello.job_id, local.job_id));
  }
  if (hello.version != local.version) {
    return Fail(Error(
        StatusCode::kInvalidArgument,
        "network protocol mismatch: the peer uses version {}, this process version {}; install "
        "the same version of hora on every host",
        hello.version, local.version));
  }
  if (hello.job_id != local.job_id) return Fail(WrongJobError(hello.job_id, local.job_id));
  if (hello.role == local.role || hello.nonce == local.nonce) {
    return Fail(
        Status(StatusCode::kPeerFailed, "the peer sent a reflected hello (same role or nonce)"));
  }
  if (hello.security_mode != local.security_mode) {
    return Fail(Error(StatusCode::kInvalidArgument,
                      "security mode mismatch: the peer uses '{}', this process '{}'; set "
                      "HORA_DATA_PLANE to the same value on every host",
                      ToString(hello.security_mode), ToString(local.security_mode)));
  }
  return hello;
}

PeerInfoBytes EncodePeerInfo(const PeerInfo& peer_info) {
  PeerInfoBytes encoded{};
  const std::span<std::byte> bytes(encoded);
  StoreLittle(bytes, peer_info.generation);
  StoreLittle(bytes.subspan(8), peer_info.rank);
  StoreLittle(bytes.subspan(12), peer_info.channel_id.listener);
  StoreLittle(bytes.subspan(16), peer_info.channel_id.stripe);
  bytes[18] = static_cast<std::byte>(peer_info.channel_id.kind);
  bytes[19] = static_cast<std::byte>(peer_info.channel_id.lane);
  bytes[20] = static_cast<std::byte>(peer_info.channel_id.resumes);
  return encoded;
}

Result<PeerInfo> DecodePeerInfo(const PeerInfoBytes& encoded) {
  const std::span<const std::byte> bytes(encoded);
  const auto kind = std::to_integer<std::uint8_t>(bytes[18]);
  const PeerInfo peer_info{.rank = LoadLittle<std::int32_t>(bytes.subspan(8)),
                           .generation = LoadLittle<std::uint64_t>(bytes),
                           .channel_id = {.kind = static_cast<ChannelId::Kind>(kind),
                                          .lane = std::to_integer<std::uint8_t>(bytes[19]),
                                          .stripe = LoadLittle<std::uint16_t>(bytes.subspan(16)),
                                          .listener = LoadLittle<std::int32_t>(bytes.subspan(12)),
                                          .resumes = bytes[20] != std::byte{0}}};
  const bool known = kind >= static_cast<std::uint8_t>(ChannelId::Kind::kStore) &&
                     kind <= static_cast<std::uint8_t>(ChannelId::Kind::kParameters);
  if (!known || peer_info.rank < -1 || LoadLittle<std::uint32_t>(bytes.subspan(20)) > 1) {
    return Fail(Error(StatusCode::kPeerFailed, "invalid peer info: rank {}, channel kind {}",
                      peer_info.rank, kind));
  }
  return peer_info;
}

}  // namespace hora
