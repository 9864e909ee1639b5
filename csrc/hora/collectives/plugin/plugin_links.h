// hora's connections, lent to a library that makes none of its own.
#pragma once

#include <optional>
#include <vector>

#include "hora/collectives/plugin/plugin_abi.h"
#include "hora/collectives/tcp/exchange.h"

namespace hora {

// Waits and fails as TcpExchange does. One thread at a time.
class PluginLinks {
 public:
  hora_plugin_links functions();  // valid while this lives, usable after Connect
  void Connect(std::vector<std::optional<Channel>> channels, TcpBackendOptions options);

  // Around an operation. End sends what is left; or it says why a link has failed, of which the
  // library knows only that it has.
  void BeginOperation(std::string_view what);
  Status EndOperation(const Status& of_library);

 private:
  std::uint64_t Start(hora_plugin_way way, int peer, std::span<std::byte> bytes) noexcept;
  bool Await(hora_plugin_way way, int peer, std::uint64_t ticket) noexcept;

  std::optional<TcpExchange> exchange_;
  Status failure_;
};

}  // namespace hora
