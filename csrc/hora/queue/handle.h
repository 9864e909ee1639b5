// The handle of a submitted operation, which completes exactly once.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "hora/base/operation_times.h"
#include "hora/base/status.h"
#include "hora/cuda/device_memory.h"
#include "hora/tensor/device.h"
#include "hora/tensor/output_pool.h"

namespace hora {

// The output of an allgather or alltoall, in rank order, in host or device memory. Allocated once
// its size is known.
class Gathered {
 public:
  // Allocates 64-byte aligned host memory from the pool `memory`.
  Gathered(std::vector<std::int64_t> rows_by_rank, std::size_t bytes,
           const std::shared_ptr<OutputPool>& memory)
      : rows_by_rank_(std::move(rows_by_rank)),
        size_(bytes),
        on_host_(OutputPool::Allocate(memory, bytes)) {}
  // Uses device `memory`, which must hold at least `bytes`.
  Gathered(std::vector<std::int64_t> rows_by_rank, std::size_t bytes, Device device,
           std::shared_ptr<std::byte> memory)
      : rows_by_rank_(std::move(rows_by_rank)),
        size_(bytes),
        device_(device),
        on_device_(std::move(memory)) {}

  const std::vector<std::int64_t>& rows_by_rank() const { return rows_by_rank_; }
  std::span<std::byte> bytes() const {
    return {device_.type == DeviceType::kCpu ? on_host_.get() : on_device_.get(), size_};
  }
  const Device& device() const { return device_; }
  const std::shared_ptr<std::byte>& on_device() const { return on_device_; }  // null: on the CPU

 private:
  std::vector<std::int64_t> rows_by_rank_;
  std::size_t size_;
  Device device_;
  OutputPool::Buffer on_host_;
  std::shared_ptr<std::byte> on_device_;
};

class Handle;

// The results of a completed operation.
struct Outcome {
  std::vector<std::shared_ptr<Gathered>> gathered;  // allgather, alltoall: one per tensor
  int last_joined = -1;                             // join: the global rank that joined last
  int source = -1;                                  // point-to-point: the group rank of the peer
  // Device work that reads the outputs or modifies the inputs must wait for this event, even if the
  // operation failed. Null if no work was enqueued on the device.
  EventPool::Lease on_device;
  // Set if this rank has done its part of a torch.distributed call before all ranks have agreed on
  // the call. This second handle completes once they have, or with their error.
  std::shared_ptr<Handle> confirmation;
};

// The engine completes a handle, and any thread may poll it. Results are valid only once done().
class Handle : public std::enable_shared_from_this<Handle> {
 public:
  explicit Handle(std::string name) : name_(std::move(name)) {}

  const std::string& name() const { return name_; }
  bool done() const { return done_.load(); }
  const Status& status() const { return status_; }
  const Outcome& outcome() const { return outcome_; }
  const std::vector<std::shared_ptr<Gathered>>& gathered() const { return outcome_.gathered; }
  int last_joined() const { return outcome_.last_joined; }

  // A hint for waiters that the operation is expected on the bulk lane. Set before submission.
  bool is_bulk() const { return is_bulk_; }
  void set_bulk(bool is_bulk) { is_bulk_ = is_bulk; }

  // A hint that further operations follow soon, and that the submitter flushes or waits after the
  // last one, as in a backward pass. Set before submission.
  bool expects_more() const { return expects_more_; }
  void set_expects_more(bool expects_more) { expects_more_ = expects_more; }

  // Whether the name comes from a NameRing. Set before submission.
  bool has_generated_name() const { return has_generated_name_; }
  void set_has_generated_name(bool is_generated) { has_generated_name_ = is_generated; }

  OperationTimes& times() const { return times_; }

  // Keeps a LaunchLock's reservation until it is replaced or the handle completes.
  void set_reservation(std::shared_ptr<void> reservation) { reservation_ = std::move(reservation); }

  // Must be called exactly once.
  void Complete(Status status, Outcome outcome = {});

 private:
  const std::string name_;
  Status status_;
  Outcome outcome_;
  std::shared_ptr<void> reservation_;
  mutable OperationTimes times_;
  bool is_bulk_ = false;
  bool expects_more_ = false;
  bool has_generated_name_ = false;
  std::atomic<bool> done_{false};
};

}  // namespace hora
