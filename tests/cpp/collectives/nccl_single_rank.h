// A single-rank group that calls NCCL for every operation. Works with a GPU and the real NCCL, or
// with the simulated device and the fake NCCL.
#pragma once

#include <algorithm>
#include <chrono>
#include <cstddef>
#include <map>
#include <memory>
#include <utility>
#include <vector>

#include "collectives/backend_conformance.h"
#include "hora/collectives/nccl/nccl_backend.h"
#include "hora/cuda/device_guard.h"
#include "hora/cuda/device_memory.h"

namespace hora {

// Maps the host memory of one call to offsets in a device buffer, preserving adjacency and
// alignment.
class DeviceLayout {
 public:
  explicit DeviceLayout(const CollectiveCall& call) {
    std::vector<std::pair<std::byte*, std::byte*>> ranges;
    const auto add = [&](std::vector<ByteStream> streams) {
      for (ByteStream& stream : streams) {
        stream.ForEachSegment(0, stream.size(), [&](std::span<std::byte> segment) {
          ranges.emplace_back(segment.data(), segment.data() + segment.size());
        });
      }
    };
    add(call.inputs);
    add(call.outputs);
    std::ranges::sort(ranges);
    std::byte* begin = nullptr;
    for (const auto& [from, to] : ranges) {
      if (begin != nullptr && from <= extents_[begin].end) {
        extents_[begin].end = std::max(extents_[begin].end, to);
      } else {
        begin = from;
        extents_[begin].end = to;
      }
    }
    for (auto& [from, extent] : extents_) {
      extent.offset = (bytes_ + 255) / 256 * 256 + reinterpret_cast<std::uintptr_t>(from) % 256;
      bytes_ = extent.offset + static_cast<std::size_t>(extent.end - from);
    }
  }

  std::size_t bytes() const { return bytes_; }

  // Calls copy(host, offset, bytes) for each extent.
  template <class Copy>
  Status ForEach(Copy&& copy) const {
    Status status;
    for (const auto& [from, extent] : extents_) {
      if (!status.ok()) break;
      status = copy(from, extent.offset, static_cast<std::size_t>(extent.end - from));
    }
    return status;
  }

  std::vector<ByteStream> Of(std::vector<ByteStream> streams, std::byte* memory) const {
    for (ByteStream& stream : streams) {
      std::vector<std::span<std::byte>> mapping;
      stream.ForEachSegment(0, stream.size(), [&](std::span<std::byte> segment) {
        const auto found = std::prev(extents_.upper_bound(segment.data()));
        mapping.emplace_back(memory + found->second.offset + (segment.data() - found->first),
                             segment.size());
      });
      stream = ByteStream(std::move(mapping));
    }
    return streams;
  }

 private:
  struct Extent {
    std::byte* end = nullptr;
    std::size_t offset = 0;
  };
  std::map<std::byte*, Extent> extents_;  // keyed by host address
  std::size_t bytes_ = 0;
};

// Adapts NcclBackend to the host-memory calls of the conformance checks.
class NcclOnDevice final : public CollectiveBackend {
 public:
  NcclOnDevice(std::shared_ptr<DeviceRuntime> runtime,
               std::unique_ptr<NcclCommunicator> communicator)
      : runtime_(std::move(runtime)),
        stream_(OwnedStream::Create(runtime_, 0, false).value()),
        done_(std::make_shared<EventPool>(runtime_, 0)->Take().value()),
        memory_(runtime_, 0),
        backend_(std::make_unique<NcclBackend>(runtime_, 0, std::move(communicator),
                                               NcclBackendOptions{.call_for_single_rank = true})) {}

  std::string_view name() const override { return backend_->name(); }
  bool Supports(const OpParams& params) const override {
    OpParams on_device = params;
    on_device.device.type = DeviceType::kCuda;
    return backend_->Supports(on_device);
  }
  void Retune(const Tuning& tuning) override { backend_->Retune(tuning); }

  Status Execute(CollectiveCall& call) override {
    const DeviceLayout mapping(call);
    const Result<std::span<std::byte>> buffer = memory_.Reserve(mapping.bytes());
    if (!buffer) return buffer.error();
    std::byte* const memory = buffer->data();
    Status status = mapping.ForEach([&](std::byte* host, std::size_t at, std::size_t bytes) {
      return runtime_->Copy(memory + at, host, bytes, stream_.get());
    });
    if (!status.ok()) return status;
    CollectiveCall device_call = call;
    device_call.params.device.type = DeviceType::kCuda;
    device_call.inputs = mapping.Of(call.inputs, memory);
    device_call.outputs = mapping.Of(call.outputs, memory);
    device_call.stream = stream_.get();
    if (status = backend_->Execute(device_call); !status.ok()) return status;
    status = mapping.ForEach([&](std::byte* host, std::size_t at, std::size_t bytes) {
      return runtime_->Copy(host, memory + at, bytes, stream_.get());
    });
    if (status.ok()) status = runtime_->Record(*done_, stream_.get());
    if (!status.ok()) return status;
    const auto deadline = SteadyClock::Instance().Now() + std::chrono::seconds(60);
    status = runtime_->Await(*done_, deadline);
    return status.ok() ? backend_->Check() : status;
  }

 private:
  const std::shared_ptr<DeviceRuntime> runtime_;
  const OwnedStream stream_;
  const EventPool::Lease done_;
  DeviceBuffer memory_;
  const std::unique_ptr<NcclBackend> backend_;
};

class NcclSingleRank final : public BackendGroup {
 public:
  NcclSingleRank(std::shared_ptr<DeviceRuntime> runtime,
                 std::shared_ptr<const NcclLibrary> library) {
    const UniqueIdExchange exchange = [](const std::string& message,
                                         TimePoint) -> Result<std::string> { return message; };
    const DeviceGuard current(*runtime, 0);
    auto created = NcclCommunicator::Create(std::move(library), exchange,
                                            {.global_ranks = {},
                                             .name = "alone",
                                             .timeout = std::chrono::seconds(60),
                                             .abort_reason = {}});
    EXPECT_TRUE(created) << created.error().message();
    if (created) backend_ = std::make_unique<NcclOnDevice>(std::move(runtime), std::move(*created));
  }

  bool is_valid() const { return backend_ != nullptr; }
  int size() const override { return 1; }
  CollectiveBackend& backend(int) override { return *backend_; }

 private:
  std::unique_ptr<NcclOnDevice> backend_;
};

// Compares all operations, dtypes, reductions, scale factors and layouts with the CPU kernels.
inline void ExpectNcclSingleRankConformance(std::shared_ptr<DeviceRuntime> runtime,
                                            std::shared_ptr<const NcclLibrary> library) {
  NcclSingleRank group(std::move(runtime), std::move(library));
  if (!group.is_valid()) return;
  const Conformance conformance{
      .in_rank_order = false, .every_reduction = false, .edges = {4096, 40000}};
  ExpectAllreduces(group, conformance);
  ExpectEveryReduction(group, conformance);
  ExpectReducescatters(group, conformance);
  ExpectAllgathers(group, conformance);
  ExpectBroadcasts(group, conformance);
  ExpectAlltoalls(group, conformance);
  ExpectMixedOps(group, conformance, 200);
}

}  // namespace hora
