// A group of processes that run Gloo's collectives.
#pragma once

#include <gloo/context.h>

#include <cstddef>
#include <cstdint>
#include <memory>

#include "hora/collectives/gloo/reductions.h"
#include "hora/collectives/plugin/plugin_abi.h"
#include "hora/collectives/plugin/plugin_table.h"

namespace hora::gloo_plugin {

// All functions throw what Gloo throws, and when a link fails; then the group is lost. One thread
// at a time.
class GlooGroup {
 public:
  static plugin::Description Describe();
  // What Gloo itself reduces; see ReductionFor.
  static bool Reduces(hora_plugin_element element) noexcept;

  explicit GlooGroup(const hora_plugin_group& group);

  void Abort() noexcept {}  // it waits for links only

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
