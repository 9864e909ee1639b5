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
  const auto version = builder.CreateString(info.version);
  const auto host = builder.CreateString(info.host);
  const auto address = builder.CreateString(info.address);
  const auto rendezvous = builder.CreateString(info.rendezvous);
  const auto backend = builder.CreateString(info.backend);
  const auto data_plane = builder.CreateString(info.data_plane);
  const auto rack = builder.CreateString(info.rack);
  builder.Finish(membership::info::CreateRankInfo(
      builder, version, info.local_rank, info.local_size, host, address, rendezvous, backend,
      data_plane, &tunables, rack, info.racks_hash, info.omits_zeros));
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
