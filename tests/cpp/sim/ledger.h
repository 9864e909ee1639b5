// Checks the invariants of the negotiation in a simulation.
#pragma once

#include <cstdint>
#include <map>
#include <string>
#include <unordered_map>
#include <vector>

#include "hora/base/status.h"
#include "hora/negotiation/response_cache.h"
#include "hora/wire/request.h"
#include "hora/wire/response.h"
#include "hora/wire/tunables.h"

namespace hora::sim {

// Records every action of every rank and keeps the first violation of these invariants:
// - A submission completes exactly once.
// - All ranks execute the same responses in the same order, grouped into the same agreements.
// - A response matches the requests of the ranks that are not absent.
// - An absent rank has joined, and did not submit the operation before it joined.
// - Caches are equal after equal numbers of agreements.
// - All ranks apply a tuning at the same operation.
class Ledger {
 public:
  explicit Ledger(int size) : ranks_(static_cast<std::size_t>(size)) {}

  void Submitted(int rank, const Request& request);
  void Executed(int rank, const Response& response);
  void AgreementEnded(int rank);
  void RootReceivedJoin(int rank) { last_to_join_ = rank; }
  void Tuned(int rank, const Tuning& tuning);  // applies from the rank's next response
  void Rejected(int rank, const std::string& name, const Status& status);
  void Failed(int rank, const Status& status);  // drops all pending submissions of the rank
  void Cached(int rank, std::uint64_t agreements, const ResponseCache& cache);

  // Checks the final state, once no events are left.
  void Finish();

  bool IsPending(int rank, const std::string& name) const;
  int executed_count(int rank) const { return static_cast<int>(of(rank).executed); }
  std::size_t absences() const { return absences_; }
  bool ok() const { return violation_.empty(); }
  const std::string& violation() const { return violation_; }
  void Violation(std::string message);

 private:
  struct Pending {
    Request request;
    int joins = 0;         // joins that the rank had submitted before this request
    bool decided = false;  // the response is in history_, but the rank has not executed it yet
  };
  struct PerRank {
    std::unordered_map<std::string, Pending> pending;
    int joins = 0;  // submitted
    std::size_t executed = 0;
    std::size_t agreements = 0;
    std::size_t tunings = 0;
    bool failed = false;
  };
  struct TunedAt {
    std::size_t index = 0;  // in history_
    Tuning tuning;

    friend bool operator==(const TunedAt&, const TunedAt&) = default;
  };

  PerRank& of(int rank) { return ranks_[static_cast<std::size_t>(rank)]; }
  const PerRank& of(int rank) const { return ranks_[static_cast<std::size_t>(rank)]; }
  void CheckExpected(const Response& response);
  void CheckParticipation(int rank, const Response& response);

  std::vector<PerRank> ranks_;
  std::vector<Response> history_;            // as executed by the first rank to reach each
  std::vector<std::size_t> agreement_ends_;  // in history_
  std::vector<TunedAt> tunings_;
  int joins_agreed_ = 0;  // in history_
  int last_to_join_ = -1;
  std::size_t absences_ = 0;
  std::map<std::uint64_t, std::uint64_t> caches_;  // digest by number of agreements
  std::string violation_;
};

}  // namespace hora::sim
