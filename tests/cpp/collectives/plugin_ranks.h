// A group with one thread and one PluginBackend per rank.
#pragma once

#include <atomic>
#include <memory>
#include <string>
#include <thread>
#include <vector>

#include "collectives/tcp_ranks.h"
#include "hora/collectives/plugin/plugin_backend.h"
#include "support/memory_store.h"
#include "support/status_assertions.h"

namespace hora {

class PluginRanks final : public BackendGroup {
 public:
  PluginRanks(const Plugin& plugin, int size, std::size_t chunk_bytes,
              Duration timeout = std::chrono::seconds(60))
      : statuses_(static_cast<std::size_t>(size)), backends_(static_cast<std::size_t>(size)) {
    static int groups = 0;
    const std::string name = "group" + std::to_string(groups++);
    std::vector<std::jthread> threads;
    for (int rank = 0; rank < size; ++rank) {
      threads.emplace_back([&, rank] {
        auto created = PluginBackend::Create(plugin, store_,
                                             {.rank = rank,
                                              .size = size,
                                              .global_ranks = {},
                                              .group = name,
                                              .timeout = timeout,
                                              .chunk_bytes = chunk_bytes});
        const auto index = static_cast<std::size_t>(rank);
        if (created) backends_[index] = std::move(*created);
        if (!created) statuses_[index] = created.error();
      });
    }
    threads.clear();
    for (const Status& status : statuses_) EXPECT_OK(status);
    if (plugin.functions->uses_links != 0 && complete()) ConnectLinks(timeout);
  }

  void AbortLinks() { is_aborted_ = true; }
  void CloseLinksOf(int rank) { CloseTransport(links_[static_cast<std::size_t>(rank)]); }

  int size() const override { return static_cast<int>(backends_.size()); }
  PluginBackend& backend(int rank) override { return *backends_[static_cast<std::size_t>(rank)]; }
  bool complete() const {
    return std::ranges::all_of(backends_, [](const auto& backend) { return backend != nullptr; });
  }

 private:
  void ConnectLinks(Duration timeout) {
    links_ = ConnectRanks(size(), SecurityMode::kTls);
    for (EndpointWaiterOptions& options : links_) {
      options.timeout = timeout;
      options.abort_reason = [this] {
        return is_aborted_ ? Status(StatusCode::kPeerFailed, "rank 2 is lost") : Status();
      };
      backend(options.rank).Connect(options);
    }
  }

  std::atomic<bool> is_aborted_ = false;
  MemoryStore store_;
  std::vector<EndpointWaiterOptions> links_;
  std::vector<Status> statuses_;
  std::vector<std::unique_ptr<PluginBackend>> backends_;
};

// Returns the build directory of the plugins.
inline std::filesystem::path PluginDirectory() {
  const auto test = std::filesystem::read_symlink("/proc/self/exe");
  return test.parent_path().parent_path().parent_path() / "plugins";
}

}  // namespace hora
