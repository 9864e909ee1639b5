// A process group that runs Gloo's collectives.
#pragma once

#include <gloo/context.h>

#include <cstddef>
#include <cstdint>
#include <memory>

#include "hora/collectives/gloo/reductions.h"
#include "hora/collectives/plugin/plugin_abi.h"
#include "hora/collectives/plugin/plugin_table.h"

namespace hora::gloo_plugin {

// Methods throw if Gloo throws or a link fails; the group is then unusable. Not thread-safe.
class GlooGroup {
 public:
  static plugin::Description Describe();
  // Returns whether Gloo reduces this dtype and op natively. See ReductionFor.
  static bool Reduces(hora_plugin_element element) noexcept;

  explicit GlooGroup(const hora_plugin_group& group);

  void Abort() noexcept {}  // Gloo blocks only on links, which fail when the group is aborted

  void Allreduce(void* buffer, std::uint64_t count, hora_plugin_element element);
  void Broadcast(void* buffer, std::uint64_t bytes, int root);
  void Allgather(const void* input, void* output, const std::uint64_t* bytes_by_rank);
  void Alltoall(const void* input, const std::uint64_t* bytes_to, void* output,
                const std::uint64_t* bytes_from);

 private:
  std::size_t size() const { return static_cast<std::size_t>(context_->size); }

  std::shared_ptr<gloo::Context> context_;
};

}  // namespace hora::gloo_plugin
