// A C++ wrapper of a plugin's group, and the collectives built on it.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string_view>
#include <vector>

#include "hora/base/status.h"
#include "hora/collectives/collective_backend.h"
#include "hora/collectives/plugin/plugin_abi.h"
#include "hora/tensor/dtype.h"
#include "hora/tensor/reduce_op.h"

namespace hora {

// Borrows the group. All ranks must make matching calls. Each call blocks until this rank's part is
// done; a non-OK status is fatal for the group. Not thread-safe.
class PluginCommunicator {
 public:
  PluginCommunicator(const hora_plugin* plugin, void* group, int rank, int size)
      : plugin_(plugin), group_(group), rank_(rank), size_(size) {}

  int rank() const { return rank_; }
  int size() const { return size_; }

  bool Reduces(DType dtype, ReduceOp op) const;

  // In place. `buffer` must be aligned for `dtype`.
  Status Allreduce(std::span<std::byte> buffer, DType dtype, ReduceOp op);
  Status Broadcast(std::span<std::byte> buffer, int root);
  // Input and output must not overlap. The parts are concatenated in rank order.
  Status Allgather(const std::byte* input, std::byte* output,
                   std::span<const std::uint64_t> bytes_by_rank);
  Status Alltoall(const std::byte* input, std::span<const std::uint64_t> bytes_to,
                  std::byte* output, std::span<const std::uint64_t> bytes_from);

 private:
  // Calls a function of the plugin with the group, `args` and the error.
  template <class Function, class... Args>
  Status Call(std::string_view operation, Function function, Args... args) const;

  const hora_plugin* plugin_;
  void* group_;
  int rank_;
  int size_;
};

// Staging buffers. They grow to the size of one step and are reused.
struct PluginStaging {
  std::vector<std::byte>& first;
  std::vector<std::byte>& second;
  std::size_t chunk_bytes = 0;  // bytes per step, summed over all ranks
};

// These require a call that has passed CheckCall and has more than one rank.
Status PluginAllreduce(PluginCommunicator& group, PluginStaging staging, CollectiveCall& call);
Status PluginReducescatter(PluginCommunicator& group, PluginStaging staging, CollectiveCall& call);
Status PluginAllgather(PluginCommunicator& group, PluginStaging staging, CollectiveCall& call);
Status PluginAlltoall(PluginCommunicator& group, PluginStaging staging, CollectiveCall& call);
Status PluginBroadcast(PluginCommunicator& group, PluginStaging staging, CollectiveCall& call);

}  // namespace hora
