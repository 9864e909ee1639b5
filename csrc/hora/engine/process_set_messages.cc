// What a process set has to do with messages between two of its ranks.
#include <utility>

#include "hora/engine/process_set.h"
#include "hora/engine/process_set_text.h"

namespace hora {

Status ProcessSet::Send(int to, std::int32_t tag, std::span<const std::byte> bytes,
                        std::shared_ptr<Handle> handle) {
  return ScheduleP2pProgress(p2p_.Send(to, tag, bytes, std::move(handle)));
}

Status ProcessSet::Receive(int from, std::int32_t tag, std::span<std::byte> into,
                           std::shared_ptr<Handle> handle) {
  return ScheduleP2pProgress(p2p_.Receive(from, tag, into, std::move(handle)));
}

// What was not done at once is left to whoever waits next, or else to the background thread, which
// the other rank can wake once it knows that there is something to look after.
Status ProcessSet::ScheduleP2pProgress(Status submitted) {
  if (!submitted.ok()) return InProcessSet(options_.id, std::move(submitted));
  WakeWaiters();  // it may have done the work of other threads
  if (p2p_.is_pending() && bell().sleepers(Sleep::kIdle) != 0) bell().Wake();
  return Status::Ok();
}

void ProcessSet::Arm() {
  control_.Arm();
  p2p_.Arm();
}

}  // namespace hora
