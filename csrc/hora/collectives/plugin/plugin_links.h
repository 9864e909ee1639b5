// Exposes hora's transport to a plugin library that opens no connections of its own.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <span>
#include <string_view>
#include <vector>

#include "hora/collectives/network/endpoint_waiter.h"
#include "hora/collectives/plugin/plugin_abi.h"

namespace hora {

// Each transfer of the library is one message. Blocks and fails like AwaitEndpoint. Not
// thread-safe.
class PluginLinks {
 public:
  hora_plugin_links functions();  // valid for this object's lifetime; usable after Connect
  void Connect(EndpointWaiterOptions options);

  // Call these before and after each operation. EndOperation completes the remaining transfers. It
  // returns a link's error in place of `library_status`, as the library does not know its cause.
  void BeginOperation(std::string_view op_name);
  Status EndOperation(const Status& library_status);

 private:
  std::uint64_t Start(hora_plugin_way direction, int peer, std::span<std::byte> bytes) noexcept;
  bool Await(std::uint64_t ticket) noexcept;
  WaitStep TakeCompletions(std::uint64_t ticket);

  EndpointWaiterOptions options_;
  std::unique_ptr<Endpoint> endpoint_;  // null before Connect
  std::string_view op_name_;
  std::map<std::uint64_t, int> pending_;  // the peer of each incomplete ticket
  std::vector<Completion> completions_;
  std::uint64_t tickets_ = 0;
  Status failure_;
};

}  // namespace hora
