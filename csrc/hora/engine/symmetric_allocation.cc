#include "hora/engine/symmetric_allocation.h"

#include <string>
#include <utility>
#include <vector>

#include "hora/base/format.h"
#include "hora/engine/control_collectives.h"
#include "hora/negotiation/error_format.h"

namespace hora {

Result<std::shared_ptr<SymmetricMemory>> SymmetricAllocator::Allocate(
    std::size_t bytes, std::string_view description) {
  const MutexLock lock(mutex_);
  const std::string name = fmt::format("hora.symmetric_memory.{}", count_++);
  if (set_->size() == 1) return nullptr;
  Status status = CheckSameRequest(name + ".wish", bytes, description);
  if (!status.ok()) return Fail(std::move(status));
  if (bytes == 0) return nullptr;

  // All ranks check the capacity before any rank commits memory.
  if (heap_ == nullptr)
    heap_ = std::make_shared<SymmetricHeap>(set_->id(), set_->rank(), set_->size());
  const auto directory = host_->regions();
  const auto region = directory ? heap_->Map(**directory, count_, bytes) : Fail(directory.error());
  status = AllgatherStatus(*set_, name + ".room", region ? Status::Ok() : region.error(), timeout_);
  if (status.ok()) {
    status = AllgatherStatus(*set_, name + ".made", (*region)->AllocateSlice(), timeout_);
  }
  if (!status.ok()) {
    return Fail(Error(status, "symmetric memory of {} on each of {} ranks: {}", description,
                      set_->size(), status.message()));
  }
  (*region)->MapPeerSlices();
  if (!announced_) {
    TensorEntry barrier = set_->PrepareSymmetricMemory(heap_);
    const auto handle = std::make_shared<Handle>(barrier.request.name);
    status = SubmitAndWait(*set_, std::move(barrier), handle, timeout_);
    if (!status.ok()) return Fail(std::move(status));
    announced_ = true;
  }
  return region;
}

// Ranks with different requests would otherwise reduce unrelated data.
Status SymmetricAllocator::CheckSameRequest(const std::string& name, std::size_t bytes,
                                            std::string_view description) {
  const std::string request = fmt::format("{} ({} bytes)", description, bytes);
  const Result<std::vector<std::string>> requests =
      AllgatherStrings(*set_, name, request, timeout_);
  if (!requests) return requests.error();
  bool differ = false;
  std::string details;
  for (std::size_t rank = 0; rank < requests->size(); ++rank) {
    differ = differ || (*requests)[rank] != requests->front();
    details += fmt::format("{}rank {}: {}", rank == 0 ? "" : "; ",
                           set_->global_ranks().Of(static_cast<int>(rank)), (*requests)[rank]);
  }
  if (!differ) return Status::Ok();
  return InProcessSet(set_->id(), Error(StatusCode::kMismatch,
                                        "ranks ask for different symmetric memory: {}. Every rank "
                                        "must make the same allocations in the same order",
                                        details));
}

}  // namespace hora
