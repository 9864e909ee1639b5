#include "hora/queue/tensor_queue.h"

#include <time.h>

#include <algorithm>
#include <tuple>
#include <utility>

#include "hora/base/format.h"

namespace hora {
namespace {

constexpr auto kRelaxed = std::memory_order_relaxed;

// Returns the steady clock as of the last timer interrupt. This is much cheaper than the exact
// time, and accurate enough for diagnostics.
TimePoint CoarseNow() {
  timespec now{};
  clock_gettime(CLOCK_MONOTONIC_COARSE, &now);
  return TimePoint(std::chrono::seconds(now.tv_sec) + std::chrono::nanoseconds(now.tv_nsec));
}

Footprint FootprintOf(const TensorEntry& entry) {
  std::vector<Footprint::Range> ranges;
  ranges.reserve(2 * (1 + entry.rest.size()) + entry.input_parts.size() +
                 entry.output_parts.size());
  const auto add = [&](std::span<std::byte> bytes, bool is_written) {
    ranges.push_back(Footprint::Range::Of(bytes, is_written));
  };
  if (entry.input_parts.empty()) add(entry.input.bytes(), /*is_written=*/false);
  if (entry.output_parts.empty()) add(entry.output.bytes(), /*is_written=*/true);
  for (const auto part : entry.input_parts) add(part, /*is_written=*/false);
  for (const auto part : entry.output_parts) add(part, /*is_written=*/true);
  for (const TensorPair& pair : entry.rest) {
    add(pair.input.bytes(), /*is_written=*/false);
    add(pair.output.bytes(), /*is_written=*/true);
  }
  return Footprint(std::move(ranges));
}

}  // namespace

Status TensorQueue::Push(TensorEntry&& entry) {
  const TimePoint now = CoarseNow();
  const bool is_call = entry.call.number != 0;
  if (is_call) entry.call.footprint = FootprintOf(entry);
  const std::lock_guard lock(mutex_);
  if (!closed_.ok()) return closed_;
  const Request& request = entry.request;
  if (joined_) {
    return Error(StatusCode::kInvalidArgument,
                 "{} '{}': this rank has joined and has no more data; wait for its join to finish "
                 "first",
                 CalledOperation(request.params.kind, request.params.call), request.name);
  }
  entry.since = newest_ = std::max(now, newest_ + Duration(1));
  if ((!is_call || deferred_.empty()) && TryInsert(entry)) return Status::Ok();
  if (!is_call) {
    return Error(StatusCode::kInvalidArgument,
                 "{} '{}': an operation of this name is still running on this rank; wait for its "
                 "handle first, or give this one another name",
                 CalledOperation(request.params.kind, request.params.call), request.name);
  }
  deferred_.push_back(std::move(entry));
  return Status::Ok();
}

bool TensorQueue::TryInsert(TensorEntry& entry) {
  const auto conflicts = [&](const TensorEntry* earlier) {
    return earlier->call.footprint.ConflictsWith(entry.call.footprint);
  };
  if (entry.call.number != 0 && std::ranges::any_of(memory_users_, conflicts)) return false;
  TensorEntry* const pending = entries_.Insert(std::move(entry));
  if (pending == nullptr) return false;
  joined_ = pending->request.params.kind == OpKind::kJoin;
  if (pending->call.number != 0) {
    last_named_call_.store(pending->call.number, kRelaxed);
    memory_users_.push_back(pending);
  }
  fresh_.push_back(pending);
  fresh_bytes_.store(fresh_bytes_.load(kRelaxed) + pending->input_bytes(), kRelaxed);
  pending_count_.store(entries_.size(), kRelaxed);
  fresh_count_.store(fresh_.size());
  return true;
}

void TensorQueue::InsertDeferred() {
  while (!deferred_.empty() && TryInsert(deferred_.front())) deferred_.pop_front();
}

void TensorQueue::ReleaseMemory(const TensorEntry& entry) {
  if (entry.call.number == 0 || entry.call.is_early) return;
  const auto found = std::ranges::find(memory_users_, &entry);
  if (found != memory_users_.end()) memory_users_.erase(found);
}

void TensorQueue::Drain(std::vector<TensorEntry*>& fresh) {
  if (!has_fresh()) return;
  const std::lock_guard lock(mutex_);
  if (fresh.empty()) {
    fresh.swap(fresh_);
  } else {
    fresh.insert(fresh.end(), fresh_.begin(), fresh_.end());
    fresh_.clear();
  }
  fresh_bytes_.store(0, kRelaxed);
  fresh_count_.store(0);
}

TensorEntry* TensorQueue::Find(std::string_view name) {
  const std::lock_guard lock(mutex_);
  return entries_.Find(name);
}

void TensorQueue::SetMissing(std::string_view name, const RankSet& missing) {
  const std::lock_guard lock(mutex_);
  if (TensorEntry* const entry = entries_.Find(name)) entry->missing = missing;
}

std::shared_ptr<Handle> TensorQueue::RemoveLocked(TensorEntry* entry) {
  if (entry->request.params.kind == OpKind::kJoin) joined_ = false;
  if (entry->call.is_early) early_count_.fetch_sub(1);
  ReleaseMemory(*entry);
  entry->call.input_copy.reset();
  std::shared_ptr<Handle> handle = std::move(entry->handle);
  entries_.Erase(entry);
  return handle;
}

std::shared_ptr<Handle> TensorQueue::Remove(TensorEntry* entry) {
  const std::lock_guard lock(mutex_);
  std::shared_ptr<Handle> handle = RemoveLocked(entry);
  InsertDeferred();
  pending_count_.store(entries_.size());
  return handle;
}

void TensorQueue::Remove(std::span<TensorEntry* const> entries,
                         std::vector<std::shared_ptr<Handle>>& handles) {
  handles.reserve(handles.size() + entries.size());  // so that bad_alloc cannot lose a handle
  const std::lock_guard lock(mutex_);
  for (TensorEntry* const entry : entries) handles.push_back(RemoveLocked(entry));
  InsertDeferred();
  pending_count_.store(entries_.size());
}

void TensorQueue::CompleteEarly(TensorEntry& entry, Status status) {
  const auto confirmation = std::make_shared<Handle>(entry.request.name);
  confirmation->set_bulk(entry.handle->is_bulk());
  std::unique_lock lock(mutex_);
  const std::shared_ptr<Handle> handle = std::exchange(entry.handle, confirmation);
  ReleaseMemory(entry);
  entry.call.is_early = true;
  early_count_.fetch_add(1);
  InsertDeferred();
  lock.unlock();
  handle->Complete(std::move(status), {.confirmation = confirmation});
}

void TensorQueue::RejectNew(Status status) {
  const std::lock_guard lock(mutex_);
  if (closed_.ok()) closed_ = std::move(status);
}

std::vector<std::shared_ptr<Handle>> TensorQueue::Close(Status status) {
  std::vector<std::shared_ptr<Handle>> open;
  const std::lock_guard lock(mutex_);
  if (closed_.ok()) closed_ = std::move(status);
  entries_.ForEach([&](const TensorEntry& entry) { open.push_back(entry.handle); });
  for (const TensorEntry& entry : deferred_) open.push_back(entry.handle);
  entries_.Clear();
  memory_users_.clear();
  deferred_.clear();
  fresh_.clear();
  fresh_bytes_.store(0, kRelaxed);
  fresh_count_.store(0);
  pending_count_.store(0);
  early_count_.store(0);
  return open;
}

std::vector<PendingOperation> TensorQueue::Pending() const {
  std::vector<PendingOperation> pending;
  {
    const std::lock_guard lock(mutex_);
    pending.reserve(entries_.size());
    entries_.ForEach([&](const TensorEntry& entry) {
      pending.push_back({entry.request.params.kind, entry.request.name, entry.since,
                         entry.call.number, entry.missing, entry.handle});
    });
  }
  std::sort(pending.begin(), pending.end(), [](const auto& a, const auto& b) {
    return std::tie(a.since, a.name) < std::tie(b.since, b.name);
  });
  return pending;
}

}  // namespace hora
