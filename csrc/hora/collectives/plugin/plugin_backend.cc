#include "hora/collectives/plugin/plugin_backend.h"

#include <algorithm>
#include <cstring>

#include "hora/base/cancellation.h"
#include "hora/base/format.h"
#include "hora/base/handoff.h"
#include "hora/collectives/abort_reason.h"
#include "hora/collectives/check_call.h"
#include "hora/collectives/plugin/plugin_communicator.h"
#include "hora/collectives/single_rank.h"

namespace hora {
namespace {

// The context of the store callbacks in hora_plugin_group while a group is created.
struct BootstrapContext {
  Store& store;
  const std::string prefix;
  const TimePoint deadline;
};

int Report(const Status& status, hora_plugin_error* error) {
  const std::size_t bytes = std::min(status.message().size(), sizeof(error->text) - 1);
  std::memcpy(error->text, status.message().data(), bytes);
  error->text[bytes] = '\0';
  return 1;
}

int SetInStore(void* store, const char* key, const void* value, std::size_t bytes,
               hora_plugin_error* error) {
  const auto& context = *static_cast<BootstrapContext*>(store);
  const Status status =
      context.store.Set(context.prefix + key, std::string(static_cast<const char*>(value), bytes));
  return status.ok() ? 0 : Report(status, error);
}

int GetFromStore(void* store, const char* key, void* value, std::size_t* bytes,
                 hora_plugin_error* error) {
  const auto& context = *static_cast<BootstrapContext*>(store);
  if (const Status status = CheckCancelled(); !status.ok()) return Report(status, error);
  const Result<std::string> found = context.store.Get(context.prefix + key, context.deadline);
  if (!found) return Report(found.error(), error);
  if (found->size() > *bytes) {
    return Report(Error(StatusCode::kInternal, "value of '{}' has {} bytes; the buffer holds {}",
                        key, found->size(), *bytes),
                  error);
  }
  std::memcpy(value, found->data(), found->size());
  *bytes = found->size();
  return 0;
}

Status Run(PluginCommunicator group, PluginStaging staging, CollectiveCall& call) {
  switch (call.params.kind) {
    case OpKind::kAllreduce:
      return PluginAllreduce(group, staging, call);
    case OpKind::kReducescatter:
      return PluginReducescatter(group, staging, call);
    case OpKind::kAllgather:
      return PluginAllgather(group, staging, call);
    case OpKind::kAlltoall:
      return PluginAlltoall(group, staging, call);
    case OpKind::kBroadcast:
      return PluginBroadcast(group, staging, call);
    case OpKind::kBarrier:
    case OpKind::kJoin:
      return Status::Ok();  // negotiation has already synchronized the ranks
  }
  return Status::Ok();
}

}  // namespace

Result<std::unique_ptr<PluginBackend>> PluginBackend::Create(const Plugin& plugin, Store& store,
                                                             const PluginBackendOptions& options) {
  std::unique_ptr<PluginBackend> backend(new PluginBackend(plugin.functions, options));
  if (options.size > 1) {
    std::vector<std::int32_t> global_ranks;
    for (int rank = 0; rank < options.size; ++rank)
      global_ranks.push_back(options.global_ranks.Of(rank));
    BootstrapContext context{store, fmt::format("{}/{}/", plugin.functions->name, options.group),
                             Now() + options.timeout};
    const hora_plugin_group group_options{
        .rank = options.rank,
        .size = options.size,
        .global_ranks = global_ranks.data(),
        .name = options.group.c_str(),
        .links = backend->links_.functions(),
        .timeout_ms = std::max<std::int64_t>(
            std::chrono::duration_cast<std::chrono::milliseconds>(options.timeout).count(), 1),
        .store = &context,
        .set = SetInStore,
        .get = GetFromStore,
        .on_wait = HandOffIfDue};
    hora_plugin_error error{};
    if (plugin.functions->create(&group_options, &backend->group_, &error) != 0) {
      return Fail(Error(StatusCode::kPeerFailed,
                        "{}: rank {} cannot join group '{}' of {} ranks: {}",
                        plugin.functions->name, options.global_ranks.Of(options.rank),
                        options.group, options.size, error.text));
    }
  }
  return backend;
}

PluginBackend::PluginBackend(const hora_plugin* plugin, const PluginBackendOptions& options)
    : plugin_(plugin), options_(options) {}

PluginBackend::~PluginBackend() {
  if (group_ != nullptr) plugin_->destroy(group_);
}

bool PluginBackend::Supports(const OpParams& params) const { return SupportedOnCpu(params); }

void PluginBackend::Connect(EndpointWaiterOptions options) {
  if (plugin_->uses_links != 0) return links_.Connect(std::move(options));
  abort_reason_ = std::move(options.abort_reason);
}

Status PluginBackend::Execute(CollectiveCall& call) {
  if (!failure_.ok()) return failure_;
  CheckCall(call, options_.rank, options_.size);
  if (options_.size == 1) {
    RunSingleRank(call);
    return Status::Ok();
  }
  const std::size_t chunk_bytes = std::max<std::size_t>(options_.chunk_bytes / 64 * 64, 64);
  if (plugin_->uses_links != 0) links_.BeginOperation(ToString(call.params.kind));
  const Status status = Run(PluginCommunicator(plugin_, group_, options_.rank, options_.size),
                            {input_, output_, chunk_bytes}, call);
  if (!status.ok()) {
    failure_ = Error(status, "rank {} in group '{}': {}", options_.global_ranks.Of(options_.rank),
                     options_.group, status.message());
  }
  if (plugin_->uses_links != 0) failure_ = links_.EndOperation(failure_);
  // A library reports only a broken connection, but the abort reason names the failed rank.
  if (failure_.code() == StatusCode::kPeerFailed) {
    if (Status reason = WaitForAbortReason(abort_reason_); !reason.ok()) failure_ = reason;
  }
  return failure_;
}

void PluginBackend::Abort() noexcept {
  if (group_ != nullptr) plugin_->abort(group_);
}

}  // namespace hora
