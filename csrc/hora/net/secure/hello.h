// Wire format of the fixed-size handshake messages.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>

#include "hora/base/result.h"
#include "hora/net/secure/crypto.h"
#include "hora/net/secure/handshake.h"

namespace hora {

// [magic 8] [version 4] [security mode 1] [role 1] [job id length 1] [0] [job id 64] [nonce 32]
// [tag 16]. Magic, version and tag have the same offsets in every version, so that members of a job
// can report a version mismatch. The tag is an HMAC of the other fields, used to reject peers
// without the key early. The tag does not authenticate the peer, because a hello can be replayed.
inline constexpr std::size_t kHelloBytes = 128;
inline constexpr std::size_t kMaxJobIdBytes = 64;
using HelloBytes = std::array<std::byte, kHelloBytes>;

struct NetworkHello {
  std::uint32_t version = kNetworkVersion;
  SecurityMode security_mode = SecurityMode::kTls;
  Handshake::Role role = Handshake::Role::kDialer;
  std::string job_id;
  Nonce nonce{};
};

// Returns kInvalidArgument if the job id is empty or too long.
Result<HelloBytes> EncodeHello(const NetworkHello& hello, const JobKey& key);

// Returns true if `first_bytes` can be the start of a hello.
bool MayBeHello(std::span<const std::byte> first_bytes);

// Decodes `received` and checks that it has the opposite role and the same job, version and
// security mode as `local`. Errors are those of Handshake::failure, without the peer's address.
Result<NetworkHello> CheckHello(const HelloBytes& received, const NetworkHello& local,
                                const JobKey& key);

// [generation 8] [rank 4] [listener 4] [stripe 2] [kind 1] [lane 1] [resumes 4]
inline constexpr std::size_t kPeerInfoBytes = 24;
using PeerInfoBytes = std::array<std::byte, kPeerInfoBytes>;

PeerInfoBytes EncodePeerInfo(const PeerInfo& peer_info);
Result<PeerInfo> DecodePeerInfo(const PeerInfoBytes& bytes);

std::string_view ToString(SecurityMode security_mode);  // a HORA_DATA_PLANE value

}  // namespace hora
