#include "hora/collectives/plugin/plugin_links.h"

#include <utility>

#include "hora/base/check.h"

namespace hora {

hora_plugin_links PluginLinks::functions() {
  return {.self = this,
          .start =
              [](void* self, hora_plugin_way way, std::int32_t peer, void* memory, size_t bytes) {
                return static_cast<PluginLinks*>(self)->Start(
                    way, peer, {static_cast<std::byte*>(memory), bytes});
              },
          .await =
              [](void* self, hora_plugin_way way, std::int32_t peer, std::uint64_t ticket) {
                return static_cast<PluginLinks*>(self)->Await(way, peer, ticket) ? 0 : 1;
              }};
}

void PluginLinks::Connect(std::vector<std::optional<Channel>> channels, TcpBackendOptions options) {
  exchange_.emplace(std::move(channels), std::move(options));
}

void PluginLinks::BeginOperation(std::string_view what) {
  Check(exchange_.has_value(), "the links are connected");
  exchange_->BeginOperation(what);
}

Status PluginLinks::EndOperation(const Status& of_library) {
  if (!failure_.ok()) return failure_;
  return of_library.ok() ? exchange_->Finish() : of_library;
}

std::uint64_t PluginLinks::Start(hora_plugin_way way, int peer,
                                 std::span<std::byte> bytes) noexcept {
  if (way == HORA_PLUGIN_SEND) {
    exchange_->Send(peer, bytes);
    return exchange_->QueuedTo(peer);
  }
  exchange_->Receive(peer, bytes);
  return exchange_->QueuedFrom(peer);
}

bool PluginLinks::Await(hora_plugin_way way, int peer, std::uint64_t ticket) noexcept {
  failure_ = way == HORA_PLUGIN_SEND ? exchange_->AwaitSent(peer, ticket)
                                     : exchange_->AwaitReceived(peer, ticket);
  return failure_.ok();
}

}  // namespace hora
