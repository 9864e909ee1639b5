// Runs the small blocking calls of a torch.distributed group on one host, without negotiation.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <vector>

#include "hora/engine/resources/process_set_options.h"
#include "hora/observe/time_account.h"
#include "hora/queue/tensor_entry.h"
#include "hora/shm/call_exchange.h"

namespace hora {

// A rank posts the signature of a call next to its input, and computes its output from the inputs
// of all ranks. The call takes one synchronization, and needs no queue, handle or other thread.
//
// If a rank is late, makes another call, or cannot run the call here, all ranks submit the call to
// the negotiator, which reports the errors. Both paths give the same bits.
//
// Not thread-safe. `options` and `account` must outlive this object.
class ImmediateCalls {
 public:
  struct Times {
    TimePoint created{};
    TimePoint started{};
    TimePoint completed{};
  };

  ImmediateCalls(const ProcessSetOptions& options, const WaitPolicy& wait, GroupAccount& account);

  bool Accepts(const TensorEntry& entry) const;
  // Returns whether an accepted call has run. Otherwise its outputs are unchanged, and the caller
  // must submit it. The rank's earlier calls must have completed. Blocks for a few milliseconds at
  // most. Sets the times of the stages that the call has reached.
  bool TryRun(const TensorEntry& entry, Times& times);
  // Tells the other ranks that this rank has submitted the call to the negotiator.
  void Skip(std::uint64_t number) { exchange_.Skip(number); }

 private:
  // The layout of the ranks' payloads.
  struct Blocks {
    std::size_t bytes = 0;
    std::size_t count = 1;  // 1, or one for each receiving rank
  };

  std::optional<Blocks> BlocksOf(const TensorEntry& entry) const;
  std::optional<Blocks> BlocksOfAlltoall(const TensorEntry& entry) const;
  static const std::byte* InputFor(const TensorEntry& entry, const Blocks& blocks, std::size_t to);
  void WriteInput(const TensorEntry& entry, const Blocks& blocks, std::byte* payload) const;
  void WriteOutputs(const TensorEntry& entry, const Blocks& blocks);

  const ProcessSetOptions& options_;
  GroupAccount& account_;
  const std::size_t rank_;
  const std::size_t size_;
  const bool spreads_across_cores_;
  CallExchange exchange_;
  std::vector<const std::byte*> sources_;  // by rank
};

}  // namespace hora
