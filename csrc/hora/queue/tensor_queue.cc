#include "hora/queue/tensor_queue.h"

#include <time.h>

#include <algorithm>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/int_math.h"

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

bool IsDetached(const TensorEntry& entry) {
  return entry.call.number == 0 && entry.call.input_copy != nullptr;
}

void MoveToPrivateMemory(TensorEntry& entry) {
  const auto padded = [](std::size_t bytes) { return RoundUp(bytes, 64); };
  const std::size_t input_bytes = entry.input.data == nullptr ? 0 : entry.input.nbytes();
  const bool has_own_output = entry.output.data != nullptr && entry.output.data != entry.input.data;
  std::size_t bytes = padded(input_bytes) + (has_own_output ? padded(entry.output.nbytes()) : 0);
  for (const auto part : entry.output_parts) bytes += part.size();
  entry.call.input_copy = std::make_shared<std::vector<std::byte>>(bytes + 1);  // data is not null
  std::byte* const copy = entry.call.input_copy->data();
  std::copy_n(entry.input.data, input_bytes, copy);
  std::byte* next = copy + padded(input_bytes);
  if (entry.input.data != nullptr) entry.input.data = copy;
  if (entry.output.data != nullptr) entry.output.data = has_own_output ? next : copy;
  if (has_own_output) next += padded(entry.output.nbytes());
  for (auto& part : entry.output_parts) {
    part = {next, part.size()};
    next += part.size();
  }
}

}  // namespace

Status TensorQueue::Push(TensorEntry&& entry) {
  const TimePoint now = CoarseNow();
  const bool is_call = entry.call.number != 0;
  if (is_call) entry.call.footprint = FootprintOf(entry);
  const MutexLock lock(mutex_);
  if (!closed_.ok()) return closed_;
  const Request& request = entry.request;
  if (joined_) {
    return Error(StatusCode::kInvalidArgument,
                 "{} '{}': this rank has joined and has no more data; wait for its join to finish "
                 "first",
                 CalledOperation(request.params.kind, request.params.call), request.name);
  }
  entry.pending.since = newest_ = std::max(now, newest_ + Duration(1));
  if (request.params.kind == OpKind::kJoin && !successors_.empty()) {
    deferred_join_ = std::move(entry);
    joined_ = true;
    return Status::Ok();
  }
  if ((!is_call || deferred_.empty()) && TryInsert(entry)) return Status::Ok();
  if (!is_call) {
    if (TryDeferByName(entry)) return Status::Ok();
    return Error(StatusCode::kInvalidArgument,
                 "{} '{}': an operation of this name is still running on this rank; wait for its "
                 "handle first, or give this one another name",
                 CalledOperation(request.params.kind, request.params.call), request.name);
  }
  deferred_.push_back(std::move(entry));
  return Status::Ok();
}

TensorEntry* TensorQueue::FindLocked(const std::string& name) {
  const auto found = entries_.find(name);
  return found == entries_.end() ? nullptr : &found->second;
}

bool TensorQueue::TryInsert(TensorEntry& entry) {
  const auto conflicts = [&](const TensorEntry* earlier) {
    return earlier->call.footprint.ConflictsWith(entry.call.footprint);
  };
  if (entry.call.number != 0 && std::ranges::any_of(memory_users_, conflicts)) return false;
  const auto [position, is_new] = entries_.try_emplace(entry.request.name);
  if (!is_new) return false;
  TensorEntry* const pending = &(position->second = std::move(entry));
  if (pending->request.params.kind == OpKind::kJoin) joined_ = true;
  if (pending->call.number != 0) {
    last_named_call_.store(pending->call.number, kRelaxed);
    memory_users_.push_back(pending);
  }
  pending_count_.store(entries_.size(), kRelaxed);
  fresh_.push_back(pending);
  fresh_bytes_.store(fresh_bytes_.load(kRelaxed) + pending->input_bytes(), kRelaxed);
  if (!pending->handle->is_bulk()) has_fresh_urgent_.store(true, kRelaxed);
  if (!pending->handle->expects_more()) {
    fresh_expects_more_.store(false, kRelaxed);
  } else if (fresh_.size() == 1) {
    fresh_since_.store(Now(), kRelaxed);
  }
  fresh_count_.store(fresh_.size());
  return true;
}

bool TensorQueue::TryDeferByName(TensorEntry& entry) {
  const std::string& name = entry.request.name;
  const auto found = successors_.find(name);
  const TensorEntry& last = found == successors_.end() ? entries_.at(name) : found->second.back();
  const bool are_generated =
      last.handle->has_generated_name() && entry.handle->has_generated_name();
  if (!are_generated && !IsDetached(last)) return false;
  std::list<TensorEntry> node(1);  // so that bad_alloc leaves no empty list in the map
  std::list<TensorEntry>& successors = successors_[name];
  node.front() = std::move(entry);
  successors.splice(successors.end(), node);
  return true;
}

void TensorQueue::InsertSuccessorOf(const TensorEntry& removed) {
  const auto found = successors_.find(removed.request.name);
  if (found == successors_.end()) return;
  TryInsert(found->second.front());
  found->second.pop_front();
  if (found->second.empty()) successors_.erase(found);
  if (!successors_.empty() || !deferred_join_) return;
  TryInsert(*deferred_join_);
  deferred_join_.reset();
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
  const std::size_t known = fresh.size();
  TakeFresh(fresh);
  for (const TensorEntry* entry : std::span(fresh).subspan(known)) {
    if (entry->write_input) entry->write_input();
  }
}

void TensorQueue::TakeFresh(std::vector<TensorEntry*>& fresh) {
  const MutexLock lock(mutex_);
  if (fresh.empty()) {
    fresh.swap(fresh_);
  } else {
    fresh.insert(fresh.end(), fresh_.begin(), fresh_.end());
  }
  ResetFresh();
}

void TensorQueue::ResetFresh() {
  fresh_.clear();
  fresh_bytes_.store(0, kRelaxed);
  has_fresh_urgent_.store(false, kRelaxed);
  fresh_expects_more_.store(true, kRelaxed);
  fresh_count_.store(0);
}

TensorEntry* TensorQueue::Find(std::string_view name) {
  const MutexLock lock(mutex_);
  return FindLocked(std::string(name));
}

void TensorQueue::SetMissing(std::string_view name, const RankSet& missing) {
  const MutexLock lock(mutex_);
  if (TensorEntry* const entry = FindLocked(std::string(name))) entry->pending.missing = missing;
}

std::shared_ptr<Handle> TensorQueue::RemoveLocked(TensorEntry* entry) {
  if (entry->request.params.kind == OpKind::kJoin) joined_ = false;
  if (entry->call.is_early) early_count_.fetch_sub(1);
  ReleaseMemory(*entry);
  const auto removed = entries_.extract(entry->request.name);  // owns `entry`
  if (!successors_.empty()) InsertSuccessorOf(*entry);
  return std::move(entry->handle);
}

std::shared_ptr<Handle> TensorQueue::Remove(TensorEntry* entry) {
  const MutexLock lock(mutex_);
  std::shared_ptr<Handle> handle = RemoveLocked(entry);
  InsertDeferred();
  pending_count_.store(entries_.size());
  return handle;
}

void TensorQueue::Remove(std::span<TensorEntry* const> entries,
                         std::vector<std::shared_ptr<Handle>>& handles) {
  handles.reserve(handles.size() + entries.size());  // so that bad_alloc cannot lose a handle
  const MutexLock lock(mutex_);
  for (TensorEntry* const entry : entries) handles.push_back(RemoveLocked(entry));
  InsertDeferred();
  pending_count_.store(entries_.size());
}

void TensorQueue::CompleteEarly(TensorEntry& entry, Status status) {
  const auto confirmation = std::make_shared<Handle>(entry.request.name);
  confirmation->set_bulk(entry.handle->is_bulk());
  MutexLock lock(mutex_);
  const std::shared_ptr<Handle> handle = std::exchange(entry.handle, confirmation);
  ReleaseMemory(entry);
  entry.call.is_early = true;
  early_count_.fetch_add(1);
  InsertDeferred();
  lock.unlock();
  handle->Complete(std::move(status), {.confirmation = confirmation});
}

bool TensorQueue::Detach(const Handle& handle) {
  const MutexLock lock(mutex_);
  TensorEntry* entry = FindLocked(handle.name());
  if (const auto found = successors_.find(handle.name()); found != successors_.end()) {
    for (TensorEntry& each : found->second) {
      if (each.handle.get() == &handle) entry = &each;
    }
  }
  if (entry == nullptr || entry->handle.get() != &handle) return false;
  MoveToPrivateMemory(*entry);
  return true;
}

void TensorQueue::RejectNew(Status status) {
  const MutexLock lock(mutex_);
  if (closed_.ok()) closed_ = std::move(status);
}

std::vector<std::shared_ptr<Handle>> TensorQueue::Close(Status status) {
  std::vector<std::shared_ptr<Handle>> open;
  const MutexLock lock(mutex_);
  if (closed_.ok()) closed_ = std::move(status);
  for (const auto& [name, entry] : entries_) open.push_back(entry.handle);
  for (const TensorEntry& entry : deferred_) open.push_back(entry.handle);
  for (const auto& [name, successors] : successors_) {
    for (const TensorEntry& entry : successors) open.push_back(entry.handle);
  }
  if (deferred_join_) open.push_back(deferred_join_->handle);
  successors_.clear();
  deferred_join_.reset();
  entries_.clear();
  memory_users_.clear();
  deferred_.clear();
  ResetFresh();
  pending_count_.store(0);
  early_count_.store(0);
  return open;
}

std::vector<PendingOperation> TensorQueue::Pending() const {
  std::vector<PendingOperation> pending;
  {
    const MutexLock lock(mutex_);
    pending.reserve(entries_.size());
    for (const auto& [name, entry] : entries_) {
      pending.push_back({entry.request.params.kind, entry.request.name, entry.pending.since,
                         entry.call.number, entry.pending.missing, entry.handle});
    }
  }
  std::ranges::sort(pending, {}, &PendingOperation::since);  // no two times are equal
  return pending;
}

}  // namespace hora
