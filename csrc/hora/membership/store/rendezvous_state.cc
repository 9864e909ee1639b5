#include "hora/membership/store/rendezvous_state.h"

#include <algorithm>

#include "hora/base/format.h"

namespace hora {
namespace {

constexpr Duration kFailureRetention = std::chrono::seconds(5);
// Reported errors are kept longer, so that slow-starting ranks learn why a rank will never arrive.
constexpr Duration kReportRetention = std::chrono::seconds(60);
constexpr std::size_t kMaxDescribedRanks = 4;  // per error message

}  // namespace

std::optional<RendezvousState::Outcome> RendezvousState::Arrive(MemberId member,
                                                                RendezvousRequest request,
                                                                const std::string& address,
                                                                TimePoint now) {
  const int rank = request.rank;
  if (failure_ && now < failure_->until && !failure_->notified.Contains(rank)) {
    failure_->notified.Add(rank);
    return Outcome{{member}, ErrorReply{failure_->status}};
  }
  failure_.reset();
  if (present_.empty()) {
    size_ = request.size;
    size_from_ = fmt::format("rank {} ({})", rank, address);
  }
  if (Status status = CheckArrival(request, address); !status.ok()) {
    Outcome outcome = FailPresent(std::move(status), RankSet::Of(rank), now + kFailureRetention);
    outcome.members.insert(outcome.members.begin(), member);
    return outcome;
  }
  present_[rank] = {member, request.client, std::move(request.payload), address, now};
  left_.erase(rank);
  if (present_.size() < static_cast<std::size_t>(size_)) return std::nullopt;
  return Complete();
}

Status RendezvousState::CheckArrival(const RendezvousRequest& request,
                                     const std::string& address) const {
  if (request.size != size_) {
    return Error(StatusCode::kMismatch,
                 "rank {} ({}) was started for {} ranks, {} for {}: start all ranks of a job with "
                 "the same size",
                 request.rank, address, request.size, size_from_, size_);
  }
  if (request.rank >= size_) {
    return Error(StatusCode::kMismatch, "{} claims rank {} of {} ranks; expected 0 to {}", address,
                 request.rank, size_, size_ - 1);
  }
  const auto claimed = present_.find(request.rank);
  if (claimed == present_.end() || claimed->second.client == request.client) return Status::Ok();
  return Error(StatusCode::kMismatch,
               "rank {} is claimed by two processes: one at {} and one at {}", request.rank,
               claimed->second.address, address);
}

RendezvousState::Outcome RendezvousState::Complete() {
  Outcome outcome;
  RendezvousReply reply{.generation = ++generation_, .payloads = {}};
  for (auto& [rank, member] : present_) {
    outcome.members.push_back(member.id);
    reply.payloads.push_back(std::move(member.payload));
  }
  outcome.reply = std::move(reply);
  present_.clear();
  left_.clear();
  has_completed_ = true;
  return outcome;
}

// The set is kept after a failure, because each rank of an incompatible host fails separately.
RankSet RendezvousState::NotifiedRanks(TimePoint now) const {
  return failure_ && now < failure_->until ? failure_->notified : RankSet();
}

RendezvousState::Outcome RendezvousState::FailBeforeStart(Status status, TimePoint now) {
  if (has_completed_) return {};
  return FailPresent(std::move(status), NotifiedRanks(now), now + kFailureRetention);
}

RendezvousState::Outcome RendezvousState::ReportError(int rank, Status status, TimePoint now) {
  if (has_completed_) {
    Outcome outcome = FailPresent(std::move(status), {}, now);
    failure_.reset();
    return outcome;
  }
  RankSet notified = NotifiedRanks(now);
  if (rank >= 0) notified.Add(rank);
  return FailPresent(std::move(status), std::move(notified), now + kReportRetention);
}

RendezvousState::Outcome RendezvousState::FailPresent(Status status, RankSet notified,
                                                      TimePoint until) {
  Outcome outcome{{}, ErrorReply{status}};
  failure_ = Failure{std::move(status), std::move(notified), until};
  for (const auto& [present_rank, present] : present_) {
    outcome.members.push_back(present.id);
    failure_->notified.Add(present_rank);
  }
  present_.clear();
  left_.clear();
  return outcome;
}

void RendezvousState::Leave(MemberId member) {
  const auto entry_it = std::find_if(present_.begin(), present_.end(),
                                     [&](const auto& entry) { return entry.second.id == member; });
  if (entry_it == present_.end()) return;
  left_[entry_it->first] = fmt::format("joined from {} and disconnected", entry_it->second.address);
  present_.erase(entry_it);
}

Status RendezvousState::Expire(MemberId member, TimePoint now) {
  const auto entry_it = std::find_if(present_.begin(), present_.end(),
                                     [&](const auto& entry) { return entry.second.id == member; });
  if (entry_it == present_.end()) return Status(StatusCode::kTimeout, "rendezvous timed out");
  RankSet have;
  for (const auto& entry : present_) have.Add(entry.first);
  // A rank that has just timed out did arrive, so it is not reported as missing.
  RankSet timed_out;
  for (const auto& [rank, how_left] : left_) {
    if (how_left.empty()) timed_out.Add(rank);
  }
  RankSet missing = RankSet::AllOf(size_);
  missing.Remove(have);
  missing.Remove(timed_out);
  std::string text = fmt::format("have {}; missing {}{}", have.ToString(), missing.ToString(),
                                 DescribeMissing(missing));
  if (!timed_out.empty()) text += fmt::format("; already timed out {}", timed_out.ToString());
  const double waited = Seconds(now - entry_it->second.since);
  Status status = Error(StatusCode::kTimeout,
                        "rendezvous timed out: the {} ranks did not all join within {:.3g} s: "
                        "{}. If ranks may be this late, raise "
                        "HORA_START_TIMEOUT_SECONDS (horarun --start-timeout)",
                        size_, waited, text);
  left_[entry_it->first] = "";
  present_.erase(entry_it);
  return status;
}

// Returns, for example, " (2 joined from 10.0.0.3:999 and disconnected)".
std::string RendezvousState::DescribeMissing(const RankSet& missing) const {
  std::string text;
  std::size_t count = 0;
  for (const auto& [rank, how_left] : left_) {
    if (!missing.Contains(rank) || count++ >= kMaxDescribedRanks) continue;
    text += fmt::format("{}{} {}", text.empty() ? " (" : ", ", rank, how_left);
  }
  return text.empty() ? " (never seen)" : text + ")";
}

std::optional<RendezvousState::MemberId> RendezvousState::WaitingAs(int rank) const {
  const auto entry_it = present_.find(rank);
  if (entry_it == present_.end()) return std::nullopt;
  return entry_it->second.id;
}

}  // namespace hora
