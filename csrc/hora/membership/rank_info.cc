#include "hora/membership/rank_info.h"

#include <bit>
#include <cstdint>
#include <vector>

#include "hora/base/format.h"
#include "hora/membership/rank_info_generated.h"

namespace hora {

std::string Encode(const RankInfo& info) {
  flatbuffers::FlatBufferBuilder builder;
  const auto tunables = std::bit_cast<membership::info::Tunables>(info.tunables);
  const auto text = [&](const std::string& value) { return builder.CreateString(value); };
  builder.Finish(membership::info::CreateRankInfo(
      builder, text(info.version), info.local_rank, info.local_size, text(info.host),
      text(info.address), text(info.rendezvous), text(info.backend), text(info.data_plane),
      &tunables, text(info.rack), info.racks_hash, info.omits_zeros));
  return {reinterpret_cast<const char*>(builder.GetBufferPointer()), builder.GetSize()};
}

Result<RankInfo> DecodeRankInfo(std::string_view bytes) {
  // FlatBuffers reads in place and requires aligned data.
  const std::vector<std::uint8_t> aligned(bytes.begin(), bytes.end());
  flatbuffers::Verifier verifier(aligned.data(), aligned.size());
  if (bytes.empty() || !membership::info::VerifyRankInfoBuffer(verifier)) {
    return Fail(Status(StatusCode::kInternal, "malformed rank info"));
  }
  const membership::info::RankInfo& info = *membership::info::GetRankInfo(aligned.data());
  if (info.local_rank() < 0 || info.local_rank() >= info.local_size()) {
    return Fail(Error(StatusCode::kInternal, "malformed rank info: local rank {} of {}",
                      info.local_rank(), info.local_size()));
  }
  return RankInfo{.version = info.version()->str(),
                  .local_rank = info.local_rank(),
                  .local_size = info.local_size(),
                  .host = info.host()->str(),
                  .address = info.address()->str(),
                  .rendezvous = info.rendezvous()->str(),
                  .backend = info.backend()->str(),
                  .data_plane = info.data_plane()->str(),
                  .tunables = std::bit_cast<Tunables>(*info.tunables()),
                  .rack = info.rack()->str(),
                  .racks_hash = info.racks_hash(),
                  .omits_zeros = info.omits_zeros()};
}

}  // namespace hora
