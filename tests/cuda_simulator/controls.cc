// Functions with which tests control the simulator. __init__.py documents them.
#include <set>

#include "cuda_simulator/simulator.h"

namespace cuda_simulator {
namespace {

std::set<const Stream*>& HeldStreams() {
  static auto* const streams = new std::set<const Stream*>();
  return *streams;
}

}  // namespace

extern "C" {

void simulator_hold(cudaStream_t handle) {
  Simulator::Call(__func__, [&](Simulator& simulator) {
    Stream* const stream = &simulator.StreamOf(handle);
    HeldStreams().insert(stream);
    simulator.Submit(*stream, "hold", {}, [stream] { return !HeldStreams().contains(stream); });
  });
}

void simulator_release(cudaStream_t handle) {
  Simulator::Call(__func__, [&](Simulator& simulator) {
    HeldStreams().erase(&simulator.StreamOf(handle));
    simulator.RunTasks();
  });
}

void simulator_sleep(cudaStream_t handle, std::int64_t nanoseconds) {
  Simulator::Call(__func__, [&](Simulator& simulator) {
    simulator.Submit(simulator.StreamOf(handle), "sleep", {}, [] { return true; });
    simulator.Delay(std::chrono::nanoseconds(nanoseconds));
  });
}

void simulator_limit_allocations(std::size_t bytes) {
  Simulator::Call(__func__, [&](Simulator& simulator) { simulator.max_allocation_bytes = bytes; });
}

void simulator_block_queries() {
  Simulator::Call(__func__, [](Simulator& simulator) { simulator.blocks_queries = true; });
}

void simulator_count_work(std::uint64_t* host_waits, std::uint64_t* bytes_to_host) {
  Simulator::Call(__func__, [&](Simulator& simulator) {
    *host_waits = simulator.host_waits;
    *bytes_to_host = simulator.bytes_to_host;
  });
}

void simulator_count_queries(std::uint64_t* queries) {
  Simulator::Call(__func__, [&](Simulator& simulator) { *queries = simulator.queries; });
}

void simulator_set_device_lost(bool is_lost) {
  Simulator::Call(__func__, [&](Simulator& simulator) {
    simulator.sticky_error = is_lost ? cudaErrorECCUncorrectable : cudaSuccess;
  });
}

}  // extern "C"
}  // namespace cuda_simulator
