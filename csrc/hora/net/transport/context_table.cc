#include "hora/net/transport/context_table.h"

#include <utility>

namespace hora {

void CompletionQueue::Push(Completion completion) {
  const MutexLock lock(mutex_);
  completions_.push_back(std::move(completion));
  has_completions_.store(true);
}

void CompletionQueue::Take(std::vector<Completion>& completions) {
  if (!has_completions()) return;
  const MutexLock lock(mutex_);
  for (Completion& completion : completions_) completions.push_back(std::move(completion));
  completions_.clear();
  has_completions_.store(false);
}

TransportContext* ContextTable::Find(Plane plane, std::uint64_t id) {
  const auto [entry, is_new] = contexts_[static_cast<std::size_t>(plane)].try_emplace(id);
  if (is_new) {
    entry->second = std::make_unique<TransportContext>();
    entry->second->id = id;
    entry->second->plane = plane;
  }
  return entry->second.get();
}

std::unique_ptr<TransportContext> ContextTable::Close(TransportContext& context) {
  const auto is_own = [&](const Callback& callback) { return callback.context == &context; };
  context.running_callbacks -= static_cast<int>(std::erase_if(due_, is_own));
  return std::move(contexts_[static_cast<std::size_t>(context.plane)][context.id]);
}

void ContextTable::Complete(TransportContext& context, Completion completion) {
  context.completions.Push(std::move(completion));
  Wake(context);
}

void ContextTable::Wake(TransportContext& context) {
  if (context.options.wake == nullptr || std::exchange(context.is_wake_due, true)) return;
  due_.push_back({.context = &context});
  ++context.running_callbacks;
}

void ContextTable::ReportFailure(TransportContext& context, int peer, const Status& cause) {
  if (context.options.on_peer_failure == nullptr) return;
  due_.push_back({.context = &context, .failed_peer = peer, .cause = cause});
  ++context.running_callbacks;
}

std::vector<ContextTable::Callback> ContextTable::TakeCallbacks() {
  for (const Callback& callback : due_) callback.context->is_wake_due = false;
  return std::exchange(due_, {});
}

void ContextTable::Run(const std::vector<Callback>& callbacks) {
  for (const Callback& callback : callbacks) {
    const EndpointOptions& options = callback.context->options;
    if (callback.failed_peer < 0) {
      options.wake();
    } else {
      options.on_peer_failure(callback.failed_peer, callback.cause);
    }
    --callback.context->running_callbacks;
  }
}

}  // namespace hora
