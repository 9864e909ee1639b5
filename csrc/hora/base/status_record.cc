#include "hora/base/status_record.h"

#include <algorithm>
#include <string>
#include <vector>

#include "hora/base/utf8.h"

namespace hora {
namespace {

// Bounds the size of the RankSet that a corrupt record can make a reader allocate.
constexpr std::int32_t kRankLimit = 1 << 20;

}  // namespace

StatusRecord StatusRecord::From(const Status& error) {
  const std::string_view message = Utf8Prefix(error.message(), kMaxTextBytes);
  const std::vector<int> all_ranks = error.ranks().ranks();
  StatusRecord record{
      .code = static_cast<std::uint8_t>(error.ok() ? StatusCode::kInternal : error.code()),
      .reason = static_cast<std::uint8_t>(error.reason()),
      .text_bytes = static_cast<std::uint16_t>(message.size()),
      .rank_count = static_cast<std::uint32_t>(std::min(all_ranks.size(), kMaxRanks))};
  std::copy_n(all_ranks.begin(), record.rank_count, record.ranks.begin());
  std::copy(message.begin(), message.end(), record.text.begin());
  return record;
}

bool StatusRecord::IsValid() const {
  return IsErrorCode(code) && IsErrorReason(reason) && text_bytes <= kMaxTextBytes &&
         rank_count <= kMaxRanks &&
         std::all_of(ranks.begin(), ranks.begin() + rank_count,
                     [](std::int32_t rank) { return rank >= 0 && rank < kRankLimit; });
}

Status StatusRecord::ToStatus() const {
  const StatusRecord record = *this;  // another process may write to shared memory meanwhile
  std::string message(record.text.data(), std::min<std::size_t>(record.text_bytes, kMaxTextBytes));
  if (!record.IsValid()) return {StatusCode::kInternal, std::move(message)};
  RankSet set;
  for (std::size_t i = 0; i < record.rank_count; ++i) set.Add(record.ranks[i]);
  return {static_cast<StatusCode>(record.code), std::move(message),
          static_cast<ErrorReason>(record.reason), std::move(set)};
}

}  // namespace hora
