// The CollectiveBackend over a transport.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "hora/collectives/collective_backend.h"
#include "hora/collectives/network/concurrent_runner.h"
#include "hora/collectives/network/endpoint_waiter.h"
#include "hora/tensor/host_layout.h"

namespace hora {

// Runs one call at a time on a ConcurrentRunner, which it creates on first use. Not thread-safe.
// Execute blocks like AwaitEndpoint. After a failure, every later call returns its status.
class NetworkBackend final : public CollectiveBackend {
 public:
  // `racks` is as for NetworkGroup.
  NetworkBackend(HostLayout layout, EndpointWaiterOptions options, std::vector<int> racks = {})
      : layout_(std::move(layout)), racks_(std::move(racks)), options_(std::move(options)) {}

  std::string_view name() const override { return "tcp"; }
  bool Supports(const OpParams& params) const override;
  bool NeedsAlltoallTable() const override { return false; }
  void Retune(const Tuning& /*tuning*/) override {}  // all tunables concern shared memory
  Status Execute(CollectiveCall& call) override;

 private:
  Status Run(const CollectiveCall& call);

  const HostLayout layout_;
  const std::vector<int> racks_;
  const EndpointWaiterOptions options_;
  std::optional<ConcurrentRunner> runner_;
  std::vector<FinishedCall> finished_;
  std::uint64_t calls_ = 0;
  Status failure_;
};

}  // namespace hora
