// Fuzzes the decoding of RankInfo.
#include "fuzz_input.h"
#include "hora/membership/rank_info.h"

int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace hora;
  const auto info = DecodeRankInfo({reinterpret_cast<const char*>(data), size});
  if (!info) return 0;
  fuzz::Require(0 <= info->local_rank && info->local_rank < info->local_size);
  const auto again = DecodeRankInfo(Encode(*info));
  fuzz::Require(again && *again == *info);
  return 0;
}
