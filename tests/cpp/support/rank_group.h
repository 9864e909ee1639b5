// Runs N ranks as N threads of the test process, each with a real engine.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "hora/base/rank_set.h"
#include "hora/engine/engine.h"

namespace hora::testing {

// A test's view of one rank in one process set. Blocking calls have a deadline and fail the test
// instead of hanging.
class RankContext {
 public:
  struct Buffers {
    std::span<std::byte> input;
    std::span<std::byte> output;
  };

  RankContext(Engine& engine, std::shared_ptr<ProcessSet> set)
      : engine_(&engine), set_(std::move(set)) {}

  int rank() const { return set_->rank(); }  // group rank
  int size() const { return set_->size(); }
  int global_rank() const { return engine_->topology().rank; }
  Engine& engine() { return *engine_; }
  ProcessSet& set() { return *set_; }

  Result<int> TryAddSet(const std::vector<int>& ranks);  // collective over all ranks
  // Collective over all ranks; a failure throws.
  int AddSet(const std::vector<int>& ranks);
  void RemoveSet(int id);
  RankContext In(int id);  // the same rank as a member of another set
  // Returns a context that submits tensors as being on this rank's GPU, ordered after `ready`. The
  // simulated device works on host memory, so any vector can be used.
  RankContext OnDevice(EventPool::Lease ready = nullptr);

  // Submits and returns the handle. A rejected submission returns a completed handle with the
  // error.
  std::shared_ptr<Handle> Submit(Request request, std::span<std::byte> input,
                                 std::span<std::byte> output, bool will_wait = false);
  std::shared_ptr<Handle> SubmitGroup(Request request, const std::vector<Buffers>& group,
                                      std::vector<std::int64_t> splits = {},
                                      bool will_wait = false);
  // Waits for the handle and the device, and returns the operation's status.
  Status Wait(const std::shared_ptr<Handle>& handle);
  Status WaitForHandle(const std::shared_ptr<Handle>& handle);  // does not wait for the device
  void WaitForDevice(const Handle& handle);

  std::shared_ptr<Handle> Allreduce(const std::string& name, std::vector<float>& values,
                                    ReduceOp op = ReduceOp::kSum);
  std::shared_ptr<Handle> Broadcast(const std::string& name, std::vector<float>& values, int root);
  std::shared_ptr<Handle> Allgather(const std::string& name, std::vector<float>& rows);
  std::shared_ptr<Handle> Alltoall(const std::string& name, std::vector<float>& rows,
                                   std::vector<std::int64_t> splits);
  // Each element of `rows` is one row. `output` must already have the size of this rank's share.
  std::shared_ptr<Handle> Reducescatter(const std::string& name, std::vector<float>& rows,
                                        std::vector<float>& output, ReduceOp op = ReduceOp::kSum);
  std::shared_ptr<Handle> GroupedAllreduce(const std::string& name,
                                           std::vector<std::vector<float>>& tensors);
  std::shared_ptr<Handle> Barrier(const std::string& name);
  std::shared_ptr<Handle> Join();

 private:
  Engine* engine_;
  std::shared_ptr<ProcessSet> set_;
  Device device_;
  EventPool::Lease ready_;
};

std::vector<float> FloatsOf(const Gathered& gathered);

struct RankGroupOptions {
  int size = 2;
  Config config;
  // The number of ranks on each simulated host, adding up to `size`; empty for one host. Hosts
  // share no board and connect over loopback TCP.
  std::vector<int> hosts;
  std::shared_ptr<DeviceRuntime> device;  // the GPU runtime of the ranks; null for none
  RankSet without_device;
};

// Starts the engines, runs `body` on every rank's thread, and shuts the engines down concurrently.
// Rethrows the first exception of any rank.
void RunRanks(const RankGroupOptions& options, const std::function<void(RankContext&)>& body);
inline void RunRanks(int size, const std::function<void(RankContext&)>& body) {
  RunRanks(RankGroupOptions{.size = size, .config = {}}, body);
}

}  // namespace hora::testing
