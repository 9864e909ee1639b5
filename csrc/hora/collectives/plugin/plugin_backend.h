// A backend that runs collectives through a plugin library (Gloo or MPI).
#pragma once

#include <filesystem>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "hora/base/result.h"
#include "hora/collectives/collective_backend.h"
#include "hora/collectives/plugin/plugin_abi.h"
#include "hora/collectives/plugin/plugin_links.h"
#include "hora/net/store.h"
#include "hora/tensor/rank_map.h"

namespace hora {

// A loaded plugin. It is never unloaded.
struct Plugin {
  const hora_plugin* functions = nullptr;
  std::filesystem::path path;
  std::string description;  // the library's name and version
};

// Loads the plugin `name` ("gloo" or "mpi") from `directory`. On failure, returns kResource with
// the missing file or library, the dynamic linker's message and the package to install.
Result<Plugin> OpenPlugin(const std::string& name, const std::filesystem::path& directory);

struct PluginBackendOptions {
  int rank = 0;
  int size = 1;
  RankMap global_ranks;
  std::string group;  // unique in the job
  Duration timeout = std::chrono::seconds(300);
  std::size_t chunk_bytes = 8u << 20;  // bytes per step and staging buffer; equal on all ranks
};

// Owns one group of the library. Contiguous streams are passed directly; others are copied through
// bounded staging buffers. Reductions that the library cannot do (16-bit and 8-bit floats, integer
// averages, absent ranks, floats of three or more ranks in a fixed order) use its alltoall and
// allgather together with hora's kernels, in chunks. Threading, blocking and failure follow
// CollectiveBackend. The group is aborted by Abort, or by the abort reason of its links.
class PluginBackend final : public CollectiveBackend {
 public:
  // Collective: blocks until all ranks of the group have joined.
  static Result<std::unique_ptr<PluginBackend>> Create(const Plugin& plugin, Store& store,
                                                       const PluginBackendOptions& options);
  ~PluginBackend() override;

  std::string_view name() const override { return plugin_->name; }
  bool Supports(const OpParams& params) const override;
  void Retune(const Tuning&) override {}  // the library tunes itself
  Status Execute(CollectiveCall& call) override;

  // Call before the first operation. A library with its own connections uses only the abort reason.
  void Connect(EndpointWaiterOptions options);
  void Abort() noexcept;  // thread-safe; makes Execute fail promptly

 private:
  PluginBackend(const hora_plugin* plugin, const PluginBackendOptions& options);

  const hora_plugin* plugin_;
  void* group_ = nullptr;
  PluginLinks links_;
  std::function<Status()> abort_reason_;  // empty if the library uses the links
  const PluginBackendOptions options_;
  std::vector<std::byte> input_;  // staging buffers, reused across calls
  std::vector<std::byte> output_;
  Status failure_;
};

}  // namespace hora
