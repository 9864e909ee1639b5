// The negotiator's handling of join, which lets training continue without ranks that are out of
// data. See readiness_table.h for the counting, and docs/concepts/negotiation.md for the protocol.
#include <string>
#include <utility>

#include "hora/base/check.h"
#include "hora/base/format.h"
#include "hora/negotiation/error_format.h"
#include "hora/negotiation/negotiator.h"

namespace hora {

void Negotiator::On(int child, Joined joined, TimePoint) {
  const auto contributor = static_cast<std::size_t>(ContributorOf(child));
  const bool in_subtree = contributors_[contributor].Contains(joined.rank);
  if (!in_subtree || table_.joined().Contains(joined.rank)) {
    return FailOnViolation(child,
                           Error(StatusCode::kInternal, "join of rank {}, which {}",
                                 ToGlobalRank(joined.rank, global_ranks_),
                                 in_subtree ? "has already joined" : "is outside its subtree"));
  }
  AddJoined(std::move(joined));
}

// On each link, the Joined message precedes the first request that omits the rank. The join itself
// is an ordinary request, which follows everything that the subtree has submitted.
void Negotiator::AddJoined(Joined joined) {
  if (table_.joined().empty()) {
    for (const int slot : table_.open_slots().ranks()) table_.Expand(slot, cache_.at(slot));
  }
  table_.AddJoined(joined.rank);
  if (is_root()) {
    last_joined_ = joined.rank;
    if (join_cause_.empty()) join_cause_ = std::move(joined.cause);
  } else {
    ToParent(std::move(joined), true);
  }
}

// Restarts the join's stall timer: waiting in a join while other ranks progress is not a stall.
void Negotiator::RenewJoin() {
  const std::string name(kJoinName);
  if (table_.joined().Contains(position_.rank)) pending_.Renew(name, now_);
  stalls_.CloseCase(name);
}

void Negotiator::Retune(const Tuning& tuning) {
  Check(is_root(), "only the root changes the tuning");
  next_tuning_ = tuning;
}

}  // namespace hora
