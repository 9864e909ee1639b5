// A group with one thread and one StagedBackend per rank, sharing one simulated device.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <utility>
#include <vector>

#include "collectives/backend_conformance.h"
#include "collectives/tcp_ranks.h"
#include "hora/collectives/staged/staged_backend.h"
#include "simulated_device/simulated_device.h"
#include "support/status_assertions.h"

namespace hora {

using Backends = std::vector<std::unique_ptr<CollectiveBackend>>;  // by rank

inline constexpr std::size_t kStagedChunk = 4096;  // small, so that tensors span several chunks

inline Backends ShmBackends(int size, std::size_t window_bytes = 1024,
                            Duration timeout = std::chrono::seconds(60)) {
  const auto board =
      std::shared_ptr<Board>(Board::Create({.size = size, .window_bytes = window_bytes}).value());
  Backends backends;
  for (int rank = 0; rank < size; ++rank) {
    const ShmLaneOptions options{
        .rank = rank, .wait = WaitPolicy::For(size, UsableCores()), .timeout = timeout};
    backends.push_back(std::make_unique<ShmBackend>(board, options));
  }
  return backends;
}

inline Backends TcpBackends(int size) {
  Backends backends;
  for (EndpointWaiterOptions& options : ConnectRanks(size, SecurityMode::kChecksum)) {
    backends.push_back(std::make_unique<NetworkBackend>(SingleRankHosts(size), std::move(options)));
  }
  return backends;
}

// Mirrors each host segment of a call in device memory, preserving aliasing. The copies run on the
// call's stream, so an ordering bug produces a wrong result.
class DeviceMirror {
 public:
  DeviceMirror(SimulatedDevice& device, DeviceStream stream) : device_(device), stream_(stream) {}
  ~DeviceMirror() {
    for (const auto& [host, copy] : mirrors_) device_.FreeDevice(copy.data());
  }
  DeviceMirror(const DeviceMirror&) = delete;
  DeviceMirror& operator=(const DeviceMirror&) = delete;

  void Replace(std::vector<ByteStream>& streams) {
    for (ByteStream& stream : streams) {
      std::vector<std::span<std::byte>> segments;
      stream.ForEachSegment(0, stream.size(), [&](std::span<std::byte> segment) {
        segments.push_back(MirrorOf(segment));
      });
      stream = ByteStream(std::move(segments));
    }
  }

  // Copies the mirrors back to the host and waits for the stream.
  Status CopyBack() {
    for (const auto& [host, copy] : mirrors_) {
      Status status = device_.Copy(host.first, copy.data(), copy.size(), stream_);
      if (!status.ok()) return status;
    }
    const Result<DeviceEvent> end = device_.CreateEvent(0);
    if (!end) return end.error();
    Status status = device_.Record(*end, stream_);
    if (status.ok()) {
      status = device_.Await(*end, std::chrono::steady_clock::now() + std::chrono::seconds(60));
    }
    device_.Destroy(*end);
    return status;
  }

 private:
  std::span<std::byte> MirrorOf(std::span<std::byte> host) {
    const auto key = std::pair(host.data(), host.size());
    auto found = mirrors_.find(key);
    if (found == mirrors_.end()) {
      std::byte* const copy = device_.AllocateDevice(0, host.size()).value();
      EXPECT_OK(device_.Copy(copy, host.data(), host.size(), stream_));
      found = mirrors_.emplace(key, std::span(copy, host.size())).first;
    }
    return found->second;
  }

  SimulatedDevice& device_;
  const DeviceStream stream_;
  std::map<std::pair<std::byte*, std::size_t>, std::span<std::byte>> mirrors_;
};

// Adapts StagedBackend to the host-memory calls of the conformance checks.
class DeviceRank final : public CollectiveBackend {
 public:
  DeviceRank(std::shared_ptr<SimulatedDevice> device, std::shared_ptr<PinnedPool> pinned,
             std::unique_ptr<CollectiveBackend> inner, StagingOptions options)
      : device_(std::move(device)),
        stream_(OwnedStream::Create(device_, 0, false).value()),
        inner_(std::move(inner)),
        staged_(device_, 0, std::move(pinned), *inner_, std::move(options)) {}

  std::string_view name() const override { return staged_.name(); }
  bool Supports(const OpParams& params) const override {
    OpParams device_params = params;
    device_params.device = Device{DeviceType::kCuda};
    EXPECT_FALSE(staged_.Supports(params)) << "host tensors are not supported";
    return staged_.Supports(device_params);
  }
  void Retune(const Tuning& tuning) override {
    inner_->Retune(tuning);
    staged_.Retune(tuning);
  }

  Status Execute(CollectiveCall& call) override {
    DeviceMirror mirror(*device_, stream_.get());
    mirror.Replace(call.inputs);
    mirror.Replace(call.outputs);
    call.params.device = Device{DeviceType::kCuda};
    call.stream = stream_.get();
    const Status status = staged_.Execute(call);
    const Status copied = mirror.CopyBack();
    return status.ok() ? copied : status;
  }

 private:
  const std::shared_ptr<SimulatedDevice> device_;
  OwnedStream stream_;
  const std::unique_ptr<CollectiveBackend> inner_;
  StagedBackend staged_;
};

class StagedRanks final : public BackendGroup {
 public:
  StagedRanks(Backends inner, std::size_t chunk_bytes)
      : pinned_(std::make_shared<PinnedPool>(device_, std::size_t{64} << 20)) {
    for (std::size_t rank = 0; rank < inner.size(); ++rank) {
      StagingOptions options;
      options.rank = static_cast<int>(rank);
      options.chunk_bytes = chunk_bytes;
      options.timeout = std::chrono::seconds(60);
      ranks_.push_back(
          std::make_unique<DeviceRank>(device_, pinned_, std::move(inner[rank]), options));
    }
  }

  int size() const override { return static_cast<int>(ranks_.size()); }
  CollectiveBackend& backend(int rank) override { return *ranks_[static_cast<std::size_t>(rank)]; }
  SimulatedDevice& device() { return *device_; }

 private:
  const std::shared_ptr<SimulatedDevice> device_ = std::make_shared<SimulatedDevice>();
  const std::shared_ptr<PinnedPool> pinned_;
  std::vector<std::unique_ptr<DeviceRank>> ranks_;
};

}  // namespace hora
