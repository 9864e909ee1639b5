#include "hora/membership/reporting/collection.h"

#include <algorithm>
#include <array>
#include <utility>

namespace hora {
namespace {

// The number of ranks of a host that have an open request in each round. Each costs a connection.
constexpr std::array<std::size_t, 3> kRanksPerRound = {1, 2, 4};
constexpr Duration kMinRoundInterval = std::chrono::milliseconds(1);
constexpr Duration kMaxRoundInterval = std::chrono::milliseconds(300);

// Returns the first rank, which usually has a connection already, then the last and the middle
// one, because a cause that stops several ranks tends to stop adjacent ones.
std::vector<int> CandidatesOf(std::vector<int> ranks) {
  if (ranks.size() > 3) {
    std::swap(ranks[1], ranks.back());
    std::swap(ranks[2], ranks[ranks.size() / 2]);
  }
  return ranks;
}

}  // namespace

Collection::Collection(const ReportingJob& job, ReportRequest request, Send send)
    : job_(job),
      request_(std::move(request)),
      send_(std::move(send)),
      round_interval_(
          std::clamp<Duration>(request_.timeout / 6, kMinRoundInterval, kMaxRoundInterval)) {
  const HostLayout& layout = job_.layout;
  if (request_.kind == ReportRequest::Kind::kSetDefault) {
    const int target = job_.global_ranks.GroupRankOf(request_.target);
    if (target >= 0 && target < layout.size()) target_ = target;
    return;
  }
  for (const int rank : layout.ranks_of(job_.host())) CallLocalRank(rank);
  if (request_.kind != ReportRequest::Kind::kJob) return;
  for (int host = 0; host < layout.hosts(); ++host) {
    if (host != job_.host()) AddHost(host, CandidatesOf(layout.ranks_of(host)));
  }
}

void Collection::Expect(int rank, ReportState state) {
  const int global_rank = job_.global_ranks.Of(rank);
  const bool is_local = job_.layout.host_of(rank) == job_.host();
  reports_[global_rank] = {.rank = global_rank,
                           .state = state,
                           .pid = is_local ? job_.PidOf(rank) : 0,
                           .host = job_.HostNameOf(rank)};
}

void Collection::CallLocalRank(int rank) {
  Expect(rank, ReportState::kUnresponsive);
  ReportRequest request = request_;
  if (request.kind != ReportRequest::Kind::kSetDefault) request.kind = ReportRequest::Kind::kRank;
  calls_.try_emplace(rank, job_.SocketNameOf(rank), request);
}

void Collection::AddHost(int host, std::vector<int> candidates) {
  for (const int rank : candidates) Expect(rank, ReportState::kUnreachable);
  hosts_[host] = {.candidates = std::move(candidates)};
}

void Collection::Advance() {
  if (Now() >= deadline()) {
    ++rounds_;
    if (target_) AskTarget();
  }
  for (auto& [rank, call] : calls_) {
    call.Advance();
    if (!call.is_done()) continue;
    // A connection also fails if the rank has not started its service yet, so check the board.
    const bool has_ended =
        job_.board->presence(job_.layout.local_of(rank)).state >= RankState::kLeft;
    if (call.state() != ReportState::kExited || has_ended) {
      Expect(rank, call.state());
      target_.reset();
    }
    Accept(job_.host(), std::move(call.reports()));
  }
  std::erase_if(calls_, [](const auto& entry) { return entry.second.is_done(); });
  AskHosts();
}

void Collection::AskTarget() {
  if (job_.layout.host_of(*target_) == job_.host()) {
    CallLocalRank(*target_);
    return;
  }
  Expect(*target_, ReportState::kUnreachable);
  send_(*target_, request_);
}

void Collection::AskHosts() {
  ReportRequest request = request_;
  if (request.kind == ReportRequest::Kind::kJob) request.kind = ReportRequest::Kind::kHost;
  request.timeout /= 2;  // the reply to the last round must arrive in time
  for (auto& [index, host] : hosts_) {
    const std::size_t wanted = host.failed + kRanksPerRound[rounds_ - 1];
    while (host.asked < std::min(wanted, host.candidates.size())) {
      send_(host.candidates[host.asked++], request);
    }
  }
}

void Collection::AppendPollEntries(std::vector<pollfd>& entries) const {
  for (const auto& [rank, call] : calls_) entries.push_back(call.poll_entry());
}

TimePoint Collection::deadline() const {
  if (!target_ && rounds_ >= kRanksPerRound.size()) return TimePoint::max();
  return start_ + round_interval_ * static_cast<int>(rounds_);
}

void Collection::HandleReply(int peer, std::vector<CollectedReport> reports) {
  const int host = job_.layout.host_of(peer);
  const bool is_target = peer == target_;
  if (is_target) target_.reset();
  if (is_target || hosts_.erase(host) > 0) Accept(host, std::move(reports));
}

void Collection::HandleFailure(int peer, bool has_shut_down) {
  if (peer == target_) target_.reset();
  const auto found = hosts_.find(job_.layout.host_of(peer));
  if (found == hosts_.end()) return;
  if (has_shut_down) Expect(peer, ReportState::kExited);
  if (++found->second.failed == found->second.candidates.size()) hosts_.erase(found);
}

// A host speaks only for its own ranks.
void Collection::Accept(int host, std::vector<CollectedReport> reports) {
  for (CollectedReport& report : reports) {
    const auto found = reports_.find(report.rank);
    if (found == reports_.end()) continue;
    const int rank = job_.global_ranks.GroupRankOf(report.rank);
    if (job_.layout.host_of(rank) == host) found->second = std::move(report);
  }
}

std::vector<CollectedReport> Collection::Reports() const {
  std::vector<CollectedReport> reports;
  for (const auto& [rank, report] : reports_) reports.push_back(report);
  return reports;
}

}  // namespace hora
