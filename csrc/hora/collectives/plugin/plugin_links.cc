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
          [](void* self, hora_plugin_way, std::int32_t, std::uint64_t ticket) {
            return static_cast<PluginLinks*>(self)->Await(ticket) ? 0 : 1;
          }};
}

void PluginLinks::Connect(EndpointWaiterOptions options) {
  options_ = std::move(options);
  endpoint_ =
      options_.transport->Open({.context = options_.context, .wake = WakeCallback(options_)});
}

void PluginLinks::BeginOperation(std::string_view op_name) {
  Check(endpoint_ != nullptr, "the links are connected");
  op_name_ = op_name;
}

Status PluginLinks::EndOperation(const Status& library_status) {
  if (failure_.ok()) failure_ = library_status;
  while (failure_.ok() && !pending_.empty()) Await(pending_.begin()->first);
  if (!failure_.ok()) endpoint_->Cancel(MessageTag{}.operation);
  return failure_;
}

std::uint64_t PluginLinks::Start(hora_plugin_way direction, int peer,
                                 std::span<std::byte> bytes) noexcept {
  const std::uint64_t ticket = ++tickets_;
  if (bytes.empty()) return ticket;
  pending_[ticket] = peer;
  const int to = options_.peers.Of(peer);
  if (direction == HORA_PLUGIN_SEND) {
    endpoint_->Send(to, {}, ByteStream({bytes}), ticket);
  } else {
    endpoint_->Receive(to, {}, ByteStream({bytes}), ticket);
  }
  endpoint_->Flush();
  return ticket;
}

bool PluginLinks::Await(std::uint64_t ticket) noexcept {
  const auto has_work = [this] { return endpoint_->has_completions(); };
  Status status = AwaitEndpoint(options_, has_work, [&] { return TakeCompletions(ticket); });
  if (status.code() == StatusCode::kTimeout) {
    status = TransferTimeoutError(options_, op_name_, RankSet::Of(pending_[ticket]));
  }
  if (failure_.ok()) failure_ = std::move(status);
  // The library frees its own buffers as soon as it sees the error.
  if (!failure_.ok()) endpoint_->Cancel(MessageTag{}.operation);
  return failure_.ok();
}

WaitStep PluginLinks::TakeCompletions(std::uint64_t ticket) {
  using enum WaitStep;
  completions_.clear();
  if (endpoint_->has_completions()) endpoint_->TakeCompletions(completions_);
  for (const Completion& done : completions_) {
    const int peer = pending_[done.id];
    pending_.erase(done.id);
    if (done.status.ok() || !failure_.ok()) continue;
    failure_ = ConnectionError(options_, op_name_, peer, done.status);
  }
  if (!failure_.ok() || !pending_.contains(ticket)) return kDone;
  return completions_.empty() ? kIdle : kProgress;
}

}  // namespace hora
