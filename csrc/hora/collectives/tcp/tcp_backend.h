// Collectives over a full mesh of authenticated TCP channels.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <vector>

#include "hora/base/shared_timeout.h"
#include "hora/base/wait.h"
#include "hora/collectives/collective_backend.h"
#include "hora/collectives/preemption.h"
#include "hora/net/secure/channel.h"
#include "hora/tensor/rank_map.h"

namespace hora {

struct TcpBackendOptions {
  int rank = 0;
  RankMap names;                                      // global ranks of the group, for errors
  WaitPolicy wait;                                    // applies before sleeping in poll(2)
  SharedTimeout timeout = std::chrono::seconds(300);  // maximum time without any progress
  std::function<Status()> abort_reason;  // non-OK once the group is aborted; may be empty
  PreemptionHooks preemption;            // may be empty
};

// Owns the channels. A small allreduce gathers all operands on every rank, directly or by recursive
// doubling. A large one reduces each slice on one rank, or uses a ring if there are many ranks and
// the ring adds no rounding. The reduction order depends only on ranks and sizes, so results are
// bitwise equal across ranks and runs. Chunks are pipelined, and all buffers are bounded.
//
// Not thread-safe. Execute checks `abort_reason` at least every 10 ms, and yields to urgent work
// between chunks and while it waits. After a failure the streams are out of sync, so every later
// call returns the same status.
class TcpBackend final : public CollectiveBackend {
 public:
  // `channels` is indexed by rank. This rank's entry is empty.
  TcpBackend(std::vector<std::optional<Channel>> channels, TcpBackendOptions options);
  ~TcpBackend() override;

  std::string_view name() const override { return "tcp"; }
  bool Supports(const OpParams& params) const override;
  void Retune(const Tuning& tuning) override;
  Status Execute(CollectiveCall& call) override;

  // Returns the total payload bytes that this rank has sent, excluding record overhead.
  std::uint64_t sent_bytes() const;

 private:
  class State;  // the exchange and the staging memory
  std::unique_ptr<State> state_;
  Status failure_;
};

}  // namespace hora
