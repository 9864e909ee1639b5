// The information that each rank publishes at the rendezvous.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>

#include "hora/base/result.h"
#include "hora/wire/tunables.h"

namespace hora {

struct RankInfo {
  std::string version;  // hora's version; must match on all ranks
  int local_rank = 0;
  int local_size = 1;
  std::string host;        // the host name, for messages
  std::string address;     // see MakeTransportOffer
  std::string rendezvous;  // first rank of a host only: the Unix socket of the local rendezvous
  std::string backend;     // the cross-host backend; must match on all ranks
  std::string data_plane;  // the security mode for data; must match on all ranks
  Tunables tunables;       // all ranks use rank 0's values
  std::string rack{};      // see RackLabelOf
  std::uint64_t racks_hash = 0;  // of HORA_RACKS; must match on all ranks
  bool omits_zeros = true;       // must match on all ranks

  friend bool operator==(const RankInfo&, const RankInfo&) = default;
};

std::string Encode(const RankInfo& info);
// Accepts untrusted input. Returns kInternal if `bytes` is malformed or local_rank is out of range.
Result<RankInfo> DecodeRankInfo(std::string_view bytes);

}  // namespace hora
