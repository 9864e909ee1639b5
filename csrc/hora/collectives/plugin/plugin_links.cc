#include "hora/collectives/plugin/plugin_links.h"

#include <utility>

#include "hora/base/check.h"

namespace hora {

hora_plugin_links PluginLinks::functions() {
  return {
      .self = this,
      .start =
          [](void* self, hora_plugin_way direction, std::int32_t peer, void* memory, size_t bytes) {
            return static_cast<PluginLinks*>(self)->Start(direction, peer,
                                                          {static_cast<std::byte*>(memory), bytes});
          },
      .await =
          [](void* self, hora_plugin_way direction, std::int32_t peer, std::uint64_t ticket) {
            return static_cast<PluginLinks*>(self)->Await(direction, peer, ticket) ? 0 : 1;
          }};
}

void PluginLinks::Connect(std::vector<std::optional<Channel>> channels, TcpBackendOptions options) {
  exchange_.emplace(std::move(channels), std::move(options));
}

void PluginLinks::BeginOperation(std::string_view op_name) {
  Check(exchange_.has_value(), "the links are connected");
  exchange_->Begin(op_name);
}

Status PluginLinks::EndOperation(const Status& library_status) {
  if (!failure_.ok()) return failure_;
  return library_status.ok() ? exchange_->Finish() : library_status;
}

std::uint64_t PluginLinks::Start(hora_plugin_way direction, int peer,
                                 std::span<std::byte> bytes) noexcept {
  if (direction == HORA_PLUGIN_SEND) {
    exchange_->Send(peer, bytes);
    return exchange_->QueuedTo(peer);
  }
  exchange_->Receive(peer, bytes);
  return exchange_->QueuedFrom(peer);
}

bool PluginLinks::Await(hora_plugin_way direction, int peer, std::uint64_t ticket) noexcept {
  failure_ = direction == HORA_PLUGIN_SEND ? exchange_->AwaitSent(peer, ticket)
                                           : exchange_->AwaitReceived(peer, ticket);
  return failure_.ok();
}

}  // namespace hora
