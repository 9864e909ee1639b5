// The CollectiveBackend over a transport.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "hora/collectives/call_pipeline.h"
#include "hora/collectives/collective_backend.h"
#include "hora/collectives/network/concurrent_runner.h"
#include "hora/collectives/network/endpoint_waiter.h"
#include "hora/tensor/host_layout.h"

namespace hora {

// Runs calls on a ConcurrentRunner, which it creates on first use. Not thread-safe. Execute and
// AwaitOldest block like AwaitEndpoint. After a failure, both return its status.
class NetworkBackend final : public CollectiveBackend, private CallPipeline {
 public:
  // `racks` is as for NetworkGroup.
  NetworkBackend(HostLayout layout, EndpointWaiterOptions options, std::vector<int> racks = {})
      : layout_(std::move(layout)), racks_(std::move(racks)), options_(std::move(options)) {}

  std::string_view name() const override { return "tcp"; }
  bool Supports(const OpParams& params) const override;
  bool NeedsAlltoallTable() const override { return false; }
  void Retune(const Tuning& /*tuning*/) override {}  // all tunables concern shared memory
  Status Execute(CollectiveCall& call) override;
  bool TryStart(const CollectiveCall& call) override;
  CallPipeline* pipeline() override { return this; }

 private:
  // The calls of a chain share its operation, and thus its precedence over later chains.
  struct Chain {
    std::uint64_t operation = 0;
    NextCall next;
    std::uint64_t started_calls = 0;   // the signature of the next call
    OpKind kind = OpKind::kAllreduce;  // of the running call
    bool is_finished = false;
  };

  void Start(CollectiveCall first, NextCall next) override;
  Result<bool> AwaitOldest(const std::function<bool()>& should_return,
                           Duration poll_interval) override;
  void Cancel() override;

  void StartCall(Chain& chain, CollectiveCall call);
  void Advance();
  Status AdvanceUntil(const std::function<bool()>& should_return, Duration poll_interval);

  const HostLayout layout_;
  const std::vector<int> racks_;
  const EndpointWaiterOptions options_;
  std::vector<Chain> chains_;  // oldest first; they may own memory that the runner uses
  std::optional<ConcurrentRunner> runner_;
  std::vector<FinishedCall> finished_;
  std::uint64_t last_operation_ = 0;
  Status failure_;
};

}  // namespace hora
