#include "hora/engine/lanes/early_sends.h"

#include "hora/engine/lanes/device_lane.h"

namespace hora {
namespace {

// Ranks that are less late than this cost no copy.
constexpr Duration kEarlySendDelay = std::chrono::milliseconds(20);
// A sender that is this far ahead waits for the other ranks.
constexpr std::size_t kMaxCopiedBytes = 256u << 20;

}  // namespace

Status EarlySends::Admit(std::span<TensorEntry* const> fresh, Negotiator& negotiator,
                         TimePoint now) {
  for (TensorEntry* entry : fresh) {
    negotiator.Submit(entry->request, now, entry);
    const bool only_sends = entry->call.flows_to_root && entry->call.root != rank_;
    if (only_sends && size_ > 2 && !IsOnDevice(entry->request.params)) {
      waiting_.push_back({entry, now + kEarlySendDelay});
    }
  }
  return Status::Ok();
}

void EarlySends::Remove(const TensorEntry& entry) {
  std::erase_if(waiting_, [&](const Waiting& each) { return each.entry == &entry; });
}

bool EarlySends::HasRoom() {
  std::erase_if(copies_, [](const auto& copy) { return copy.expired(); });
  std::size_t bytes = 0;
  for (const auto& each : copies_) {
    if (const auto copy = each.lock()) bytes += copy->size();
  }
  return bytes < kMaxCopiedBytes;
}

void EarlySends::Tick(TimePoint now) {
  while (NextDeadline() <= now) {
    TensorEntry& entry = *waiting_.front().entry;
    waiting_.erase(waiting_.begin());
    if (!HasRoom()) continue;
    const std::span<std::byte> input = entry.input.bytes();
    const auto copy = std::make_shared<std::vector<std::byte>>(input.begin(), input.end());
    entry.input.data = copy->data();
    if (entry.request.params.kind == OpKind::kAllreduce) {
      entry.output.data = copy->data();
    } else {
      entry.input_parts[static_cast<std::size_t>(entry.call.root)] = *copy;
    }
    copies_.push_back(entry.call.input_copy = copy);
    queue_.CompleteEarly(entry, Status::Ok());
  }
}

}  // namespace hora
