// The store's rendezvous logic, without any I/O.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/rank_set.h"
#include "hora/base/status.h"
#include "hora/membership/store/message.h"

namespace hora {

// Tracks one rendezvous at a time. A rank leaves when it times out or disconnects. Not thread-safe.
class RendezvousState {
 public:
  using MemberId = std::uint64_t;  // identifies a connection

  // A reply to send to each of `members`.
  struct Outcome {
    std::vector<MemberId> members;
    StoreMessage reply;
  };

  // The first generation is `base` + 1.
  explicit RendezvousState(std::uint64_t base) : generation_(base) {}
  // The generation of the last completed rendezvous.
  std::uint64_t generation() const { return generation_; }

  // Adds a rank. Returns nullopt if the rendezvous is still incomplete. A retry by the same client
  // replaces the earlier member, which gets no reply.
  std::optional<Outcome> Arrive(MemberId member, RendezvousRequest request,
                                const std::string& address, TimePoint now);
  void Leave(MemberId member);  // call when the member's connection closes
  // Reports an incompatible peer to the waiting ranks and to those that arrive within a few
  // seconds. Has no effect once a rendezvous has completed, because the peer's hello may be a
  // replay. A replay can thus keep a job from starting, as packet loss can, but cannot end the job.
  Outcome FailBeforeStart(Status status, TimePoint now);
  // Fails the rendezvous with an error from an authenticated peer; `rank` is -1 if the peer is not
  // a rank. The reporting rank may fix the cause and arrive again. After the first completed
  // rendezvous, only the ranks that are currently waiting fail.
  Outcome ReportError(int rank, Status status, TimePoint now);
  // Removes a member that has timed out, and returns the error to send to it.
  Status Expire(MemberId member, TimePoint now);

  // Returns the waiting member that claims `rank`, if any.
  std::optional<MemberId> WaitingAs(int rank) const;

 private:
  struct Member {
    MemberId id = 0;
    std::uint64_t client = 0;
    std::string payload;
    std::string address;
    TimePoint since;
  };
  // A recent failure, sent once to each rank that arrives before `until`. The rank may then retry.
  struct Failure {
    Status status;
    RankSet notified;
    TimePoint until;
  };

  Outcome Complete();
  RankSet NotifiedRanks(TimePoint now) const;
  Status CheckArrival(const RendezvousRequest& request, const std::string& address) const;
  Outcome FailPresent(Status status, RankSet notified, TimePoint until);
  std::string DescribeMissing(const RankSet& missing) const;

  std::uint64_t generation_;
  int size_ = 0;                     // as requested by the first rank to arrive
  std::string size_from_;            // that rank and its address
  std::map<int, Member> present_;    // by rank
  std::map<int, std::string> left_;  // by rank: how it left, or "" if it timed out
  std::optional<Failure> failure_;
  bool has_completed_ = false;
};

}  // namespace hora
