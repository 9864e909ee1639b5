// A test job whose ranks use simulated GPUs and a fake NCCL.
#pragma once

#include <dlfcn.h>
#include <gtest/gtest.h>

#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "fake_nccl/fake_nccl.h"
#include "simulated_device/simulated_device.h"
#include "support/awaiting.h"
#include "support/rank_group.h"

namespace hora::testing {

inline FakeNcclControl& FakeNccl() {
  static FakeNcclControl& control = []() -> FakeNcclControl& {
    void* const library = dlopen(HORA_FAKE_NCCL, RTLD_NOW);
    return *reinterpret_cast<FakeNcclControlOf>(dlsym(library, "fake_nccl_control"))();
  }();
  return control;
}

// Runs the ranks, then checks that no device memory or NCCL resource has leaked. Operations
// complete once they are enqueued.
class DeviceJob {
 public:
  // `backend` is HORA_GPU_BACKEND. With fewer devices than ranks, ranks share devices.
  DeviceJob(int size, int devices, const std::string& backend)
      : device_(std::make_shared<SimulatedDevice>(devices)) {
    options_.size = size;
    options_.device = device_;
    options_.config.device = {.backend = backend, .nccl_library = HORA_FAKE_NCCL};
  }

  RankGroupOptions& options() { return options_; }
  Config& config() { return options_.config; }
  SimulatedDevice& device() { return *device_; }
  // Disables the leak check.
  void set_leaks() { leaks_ = true; }

  void Run(const std::function<void(RankContext&)>& body) {
    RunRanks(options_, [&](RankContext& self) {
      // Select by global rank, so that ranks on different hosts get different devices if possible.
      static_cast<void>(
          self.engine().device().Select(self.global_rank() % device_->device_count()));
      self.engine().device().SetLostResultsHandler({.is_active = [] { return true; }});
      body(self);
    });
    if (leaks_) return;
    EXPECT_EQ(device_->allocated_device(), 0u);
    EXPECT_EQ(device_->allocated_pinned(), 0u);
    EXPECT_EQ(FakeNccl().communicators.load(), 0);
    EXPECT_EQ(FakeNccl().registrations.load(), 0);
  }

 private:
  std::shared_ptr<SimulatedDevice> device_;
  RankGroupOptions options_;
  bool leaks_ = false;
};

// A user's stream that the test can pause. An operation submitted with Mark's event then waits.
class UserStream {
 public:
  UserStream(SimulatedDevice& device, RankContext& self)
      : device_(device),
        stream_(OwnedStream::Create(self.engine().device().runtime().value(),
                                    self.engine().device().SelectedOrDefault().value(), false)
                    .value()) {}
  ~UserStream() { device_.Release(stream_.get()); }

  void Hold() { device_.Hold(stream_.get()); }
  void Release() { device_.Release(stream_.get()); }
  DeviceStream get() const { return stream_.get(); }
  EventPool::Lease Mark(RankContext& self) {
    return self.engine().device().Mark(stream_.get()).value();
  }

 private:
  SimulatedDevice& device_;
  OwnedStream stream_;
};

// Runs CPU allreduces until one fails, as happens once the set is aborted, and returns its error.
inline Status RunUntilFailure(RankContext& self) {
  const TimePoint deadline = In(kLongTimeout);
  while (SteadyClock::Instance().Now() < deadline) {
    std::vector<float> values(10, 1.0f);
    if (Status status = self.Wait(self.Allreduce("cpu", values)); !status.ok()) return status;
  }
  return Status::Ok();
}

}  // namespace hora::testing
