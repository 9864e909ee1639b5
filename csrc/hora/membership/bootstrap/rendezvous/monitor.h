// Explains a rendezvous that waits: in a warning, and to `hora status`.
#pragma once

#include <chrono>
#include <functional>
#include <optional>
#include <string>
#include <string_view>

#include "hora/base/clock.h"
#include "hora/base/rank_set.h"
#include "hora/base/result.h"
#include "hora/base/unique_fd.h"
#include "hora/net/network_thread.h"
#include "hora/net/secure/channel.h"
#include "hora/net/secure/job_key.h"
#include "hora/tensor/rank_map.h"

namespace hora::bootstrap {

// The ranks that have not arrived, or nullopt if the store cannot name them. An error means that
// this rank cannot reach the store. A set that contains rank 0 may be incomplete.
using MissingRanks = Result<std::optional<RankSet>>;

// The time that a store gets to name the missing ranks.
inline constexpr Duration kMissingRanksTimeout = std::chrono::milliseconds(1500);

// Returns the ranks below `size` that a list such as " 0 2" lacks. Accepts untrusted input.
RankSet RanksMissingFrom(std::string_view list, int size);

// Asks the StoreServer at `offer`, over a new connection. No rank is missing if none waits there,
// because the rendezvous has then completed.
MissingRanks FindMissingAtStore(const std::string& offer, int rank, int size,
                                const JobCredentials& credentials, SecurityMode security_mode);

struct RendezvousMonitorOptions {
  int rank = 0;
  int size = 1;
  int local_size = 0;      // 0 if unknown
  std::string address{};   // what the ranks must reach, as messages name it
  std::string identity{};  // distinguishes jobs with the same address; equal on the ranks of a host
  RankMap global_ranks{};
  // Runs on the monitor's thread, in a CancellationScope, and only for a warning or a query.
  std::function<MissingRanks()> find_missing = [] { return std::nullopt; };
  std::string rank_variable{};  // identifies the ranks of this host if the store cannot name any
  Duration warn_after = std::chrono::seconds(10);
};

// Exists while a rank waits at one address. Owns a thread and the abstract Unix socket
// "hora-rendezvous.UID.JOB.SIZE.RANK.PID", whose name also shows the other ranks of the host that
// this rank has arrived. The socket speaks the protocol of report_socket.h; the report is a JSON
// object with the keys of RendezvousReport in python/hora/cli/status/rendezvous.py.
//
// Rank 0 logs the warning. If it is missing or out of reach, one rank of each host does. A monitor
// that lacks a thread or a descriptor does nothing, so it never fails the rendezvous.
class RendezvousMonitor {
 public:
  explicit RendezvousMonitor(RendezvousMonitorOptions options);
  ~RendezvousMonitor() { thread_.Stop(); }

 private:
  struct State {
    RankSet local;  // the ranks of this host that wait
    MissingRanks missing;
    RankSet missing_here{};  // see rank_variable
  };

  // These methods run on the thread.
  void Run();
  void Warn();
  State FindState() const;
  std::string Describe(const State& state) const;
  std::string Report() const;

  const RendezvousMonitorOptions options_;
  const TimePoint start_ = Now();
  std::string job_;  // "UID.JOB.SIZE"
  bool may_warn_ = true;
  UniqueFd listener_;
  UniqueFd warning_lock_;  // the rank that binds this socket warns for its host
  NetworkThread thread_;
};

}  // namespace hora::bootstrap
