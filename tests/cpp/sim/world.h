// Deterministic discrete-event simulation of N negotiators, driven by one seed.
#pragma once

#include <cstdint>
#include <deque>
#include <functional>
#include <limits>
#include <memory>
#include <optional>
#include <queue>
#include <string>
#include <unordered_map>
#include <vector>

#include "hora/negotiation/negotiator.h"
#include "sim/ledger.h"
#include "sim/random.h"
#include "sim/workload.h"

namespace hora::sim {

struct WorldOptions {
  WorkloadOptions workload;
  int fan_out = 2;
  std::uint32_t cache_capacity = 4;
  bool lockstep = false;    // a rank begins round n+1 when it has finished round n, as in training
  int max_delay_us = 100;   // of a message; each edge has its own random limit
  int max_think_us = 50;    // between two submissions of a rank
  int missing_ranks = 0;    // ranks that never submit the last round of the first name
  int early_shutdowns = 0;  // ranks that shut down early
  int joins = 0;            // number of epochs that the rounds are split into; each ends in a join
  bool retunes = false;     // the root changes the tuning at random times
  std::size_t batch_bytes = 1u << 20;
  // Number of messages that a link to a child holds; 0 means unbounded. With a bound, a rank blocks
  // as in the engine: before an operation until its links have capacity, and in the operation until
  // all ranks have reached it.
  int link_capacity = 0;

  static WorldOptions FromSeed(std::uint64_t seed, int max_size);
  static WorldOptions StallFromSeed(std::uint64_t seed, int max_size);
  static WorldOptions JoinFromSeed(std::uint64_t seed, int max_size);
  static WorldOptions BoundedFromSeed(std::uint64_t seed, int max_size);
  std::string ToString() const;
};

// Runs the ranks until no events are left. Each rank drives its negotiator as the engine does: it
// submits and receives, and takes the resulting actions after a random delay.
class World {
 public:
  explicit World(WorldOptions options);

  // Returns the first violation, or "" if there is none.
  std::string Run();
  std::uint64_t events() const { return events_done_; }
  std::uint64_t messages() const { return messages_; }
  std::size_t absences() const { return ledger_.absences(); }

 private:
  static constexpr std::int64_t kNever = std::numeric_limits<std::int64_t>::max();
  enum class EventKind : std::uint8_t { kSubmit, kDeliver, kProgress, kTick };
  struct Event {
    std::int64_t at = 0;
    std::uint64_t tie = 0;  // orders simultaneous events randomly
    EventKind kind = EventKind::kSubmit;
    int rank = 0;   // the rank that handles the event
    int from = -1;  // the sender, for kDeliver

    bool operator>(const Event& other) const {
      return at != other.at ? at > other.at : tie > other.tie;
    }
  };
  struct Program {                // the remaining work of a rank
    std::vector<int> next_round;  // by name
    int round = 0;                // lockstep: of all names
    int left_to_submit = 0;       // before the end, or before this epoch's join
    int submitted = 0;
    int leave_after = -1;  // submissions before it shuts down; -1: never
    int think_us = 1;
    bool absent = false;  // skips the last round of the first name
    int epoch = 0;
    bool joined = false;
    int late = 0;  // submissions to come after the join, as from another thread
  };
  struct ActionBatch {  // progress of a rank through one batch of actions
    NegotiatorActions actions;
    std::size_t sent_messages = 0;
    std::size_t agreement = 0;
    std::size_t executed = 0;
    int operations = 0;           // total number of operations reached
    bool blocked = false;         // waits for other ranks in the middle of the batch
    std::vector<Event> deferred;  // events that arrived while it was blocked
  };
  struct Rank {
    std::unique_ptr<Negotiator> negotiator;
    Program program;
    bool progress_due = false;
    bool asleep = false;  // nothing can be submitted before something completes
    bool leaving = false;
    bool exited = false;
    std::int64_t tick_at_us = kNever;
    ActionBatch batch;
    std::uint64_t sent = 0;
    std::vector<StallSummary> stalls;
    Status failure;
  };
  struct Edge {
    std::deque<ControlMessage> in_flight;
    std::int64_t last_arrival = 0;
    int delay_us = 1;
  };

  void Schedule(EventKind kind, int rank, std::int64_t delay, int from = -1);
  void Submit(int rank);
  void SubmitName(int rank, int name);
  void Join(int rank);
  void BeginEpoch(int rank);
  void Executed(int rank, const Response& response);
  void Leave(int rank);
  void Deliver(int rank, int from);
  void Progress(int rank);
  void Tick(int rank);
  void ScheduleTick(int rank);
  void RunActions(int rank);
  bool SendAndExecute(int rank);
  bool SendUpTo(int rank, std::size_t end);
  bool Execute(int rank, std::size_t end);
  void ResumeBlockedRanks();
  void Send(int from, NegotiatorActions::Outgoing& outgoing);
  void WakeSubmitter(int rank);
  void CheckTuning();
  int ChooseName(int rank);
  bool IsDue(int rank, int name);
  int EndOfEpoch(int epoch) const;  // in rounds
  void CheckCounts();
  void CheckStalls();
  Rank& of(int rank) { return ranks_[static_cast<std::size_t>(rank)]; }
  Edge& EdgeOf(int from, int to);

  WorldOptions options_;
  Random random_;
  Workload workload_;
  Ledger ledger_;
  std::vector<Rank> ranks_;
  std::unordered_map<std::uint64_t, Edge> edges_;
  std::priority_queue<Event, std::vector<Event>, std::greater<>> events_;
  std::int64_t now_us_ = 0;
  std::uint64_t events_done_ = 0;
  std::uint64_t messages_ = 0;
  std::uint64_t late_ = 0;
  std::optional<Tuning> requested_tuning_;  // set on the root, not agreed yet
};

}  // namespace hora::sim
