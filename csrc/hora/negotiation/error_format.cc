#include "hora/negotiation/error_format.h"

#include "hora/base/format.h"
#include "hora/base/utf8.h"

namespace hora {
namespace {

constexpr std::size_t kMaxNameText = 200;
constexpr std::size_t kMaxRanksText = 96;

}  // namespace

std::string Shortened(std::string_view text, std::size_t max_bytes) {
  return fmt::format("{}{}", Utf8Prefix(text, max_bytes), text.size() > max_bytes ? "…" : "");
}

std::string Quoted(std::string_view name) {
  if (name.starts_with(kCallNamePrefix)) return Shortened(name, kMaxNameText);
  return fmt::format("'{}'", Shortened(name, kMaxNameText));
}

std::string OpText(const Request& request) {
  return OpText(request.params.kind, request.name, request.params.call);
}

std::string OpText(OpKind kind, std::string_view name, std::string_view call) {
  if (name.starts_with(kCallNamePrefix)) return Quoted(name);
  return fmt::format("{} {}", Shortened(CalledOperation(kind, call), kMaxNameText), Quoted(name));
}

std::string RanksText(const RankSet& ranks) {
  const int count = ranks.count();
  const std::string text = ranks.ToString();
  if (text.size() <= kMaxRanksText)
    return fmt::format("{} {}", count == 1 ? "rank" : "ranks", text);
  const std::size_t end = text.rfind(',', kMaxRanksText);
  return fmt::format("ranks {}, … ({} ranks)", text.substr(0, end), count);
}

std::string RanksText(const RankSet& group_ranks, const RankMap& global_ranks) {
  if (global_ranks.is_global()) return RanksText(group_ranks);
  RankSet converted;
  for (const int group_rank : group_ranks.ranks())
    converted.Add(ToGlobalRank(group_rank, global_ranks));
  return RanksText(converted);
}

int ToGlobalRank(int group_rank, const RankMap& global_ranks) {
  const auto count = global_ranks.ranks().size();
  return group_rank >= 0 && static_cast<std::size_t>(group_rank) < count
             ? global_ranks.Of(group_rank)
             : group_rank;
}

Status InProcessSet(int process_set, Status status) {
  if (process_set == 0 || status.ok()) return status;
  return Error(status, "process set {}: {}", process_set, status.message());
}

}  // namespace hora
