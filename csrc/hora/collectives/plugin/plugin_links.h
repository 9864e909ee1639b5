// Exposes hora's TCP channels to a plugin library that opens no connections of its own.
#pragma once

#include <optional>
#include <vector>

#include "hora/collectives/plugin/plugin_abi.h"
#include "hora/collectives/tcp/exchange.h"

namespace hora {

// Blocks and fails like TcpExchange. Not thread-safe.
class PluginLinks {
 public:
  hora_plugin_links functions();  // valid for this object's lifetime; usable after Connect
  void Connect(std::vector<std::optional<Channel>> channels, TcpBackendOptions options);

  // Call these before and after each operation. EndOperation flushes the remaining data. It returns
  // a link's error in place of `library_status`, as the library does not know why a link failed.
  void BeginOperation(std::string_view op_name);
  Status EndOperation(const Status& library_status);

 private:
  std::uint64_t Start(hora_plugin_way direction, int peer, std::span<std::byte> bytes) noexcept;
  bool Await(hora_plugin_way direction, int peer, std::uint64_t ticket) noexcept;

  std::optional<TcpExchange> exchange_;
  Status failure_;
};

}  // namespace hora
