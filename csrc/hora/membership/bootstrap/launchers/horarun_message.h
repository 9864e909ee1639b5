// The messages that a rank receives from horarun. launcher_protocol.py defines their meaning.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>

#include "hora/membership/bootstrap/bootstrap.h"

namespace hora::bootstrap {

inline constexpr int kHorarunProtocolVersion = 4;

struct HorarunMessage {
  enum class Type : std::uint8_t {
    // Replies to JoinRequest and CancelJoin.
    kAssignment,
    kRetryRendezvous,
    kReleased,
    kJobFailed,
    kRanksMissing,
    kTooFewRanks,
    // Notifications.
    kMembershipChanged,
    kPeerExited,
    kCommitted,
  };

  Type type = Type::kRetryRendezvous;
  Bootstrap bootstrap;      // kAssignment; without the listener, which arrives beside the packet
  std::string description;  // kJobFailed, kRanksMissing and kPeerExited
  int rank = 0;             // kPeerExited
  int available = 0;        // kTooFewRanks
  int min_size = 0;         // kTooFewRanks
};

// Accepts untrusted input. Returns nullopt if a field is missing, unknown or invalid.
std::optional<HorarunMessage> DecodeHorarunMessage(std::string_view packet);

}  // namespace hora::bootstrap
