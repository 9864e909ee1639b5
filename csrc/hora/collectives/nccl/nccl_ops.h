// Translates a CollectiveCall on device memory into NCCL calls and copy kernels.
#pragma once

#include <cstddef>
#include <memory>
#include <vector>

#include "hora/collectives/collective_backend.h"
#include "hora/collectives/nccl/nccl_communicator.h"
#include "hora/collectives/nccl/nccl_types.h"
#include "hora/cuda/device_memory.h"

namespace hora {

// Two device scratch buffers. With `registers`, the shared buffer serves calls in which all ranks
// use scratch memory; it is allocated by NCCL, if supported, and registered. The local buffer
// serves all other calls, because NCCL may hang if only some ranks pass registered memory. For the
// same reason, a failure to allocate or register is fatal. Shut down the communicator before
// destroying this object. Not thread-safe.
class NcclFusionMemory {
 public:
  NcclFusionMemory(const std::shared_ptr<DeviceRuntime>& runtime, int device,
                   NcclCommunicator& communicator, const ReclaimMemory& reclaim_memory,
                   bool registers);

  // Returns `bytes` bytes. `on_all_ranks` must be equal on all ranks, and the device current. Does
  // not disturb graph captures. Returns kResource, with the rank and the cause, on failure; the
  // caller must then abort the group. If memory is short, waits for `stream`, which must be the
  // only stream that has used the buffer.
  Result<std::byte*> Reserve(std::size_t bytes, bool on_all_ranks, DeviceStream stream);

 private:
  const std::shared_ptr<DeviceRuntime> runtime_;
  NcclCommunicator& communicator_;
  const bool registers_;
  DeviceBuffer shared_;
  DeviceBuffer local_;
  std::vector<std::shared_ptr<void>> registrations_;  // of shared_
};

// Enqueues one validated call on call.stream. All ranks call the same NCCL functions, and all or
// none pass registered memory. A fused batch is always packed. A single tensor is
// passed directly or, if this rank's layout prevents that, through the local buffer.
class NcclOps {
 public:
  NcclOps(DeviceRuntime& runtime, NcclCommunicator* communicator, NcclFusionMemory& memory,
          CollectiveCall& call)
      : runtime_(runtime), communicator_(communicator), memory_(memory), call_(call) {}

  Status RunSingleRank();  // does not call NCCL
  Status Allreduce(const NcclReduction& reduction);
  Status Reducescatter(const NcclReduction& reduction);
  Status Allgather();
  Status Broadcast();
  Status Alltoall();

 private:
  // How a reduction is scaled before and after the NCCL call.
  struct Scaling {
    ElementCopy before, after;
  };
  Scaling ScalingOf() const;
  Status AllreducePadded(const NcclReduction& reduction);
  Status EnqueueAllreduce(const std::byte* from, std::byte* to, std::uint64_t bytes,
                          const NcclReduction& reduction);

  Result<std::byte*> ReserveScratch(std::size_t bytes) {
    return memory_.Reserve(bytes, call_.fused, call_.stream);
  }
  // Returns the address of the data if it can be passed to NCCL directly; otherwise null.
  std::byte* DirectPointer(ByteStream& stream, std::uint64_t bytes, std::size_t alignment);
  std::byte* DirectPointer(std::vector<ByteStream>& streams, std::size_t alignment);

  Status Copy(ByteStream& from, ByteStream& to, const ElementCopy& element);
  Status Pack(std::vector<ByteStream>& from, std::byte* to, const ElementCopy& element);
  Status Unpack(std::byte* from, std::vector<ByteStream>& to, const ElementCopy& element,
                const ByteStream* skipped = nullptr);
  Status ScaleInPlace(std::byte* data, std::uint64_t bytes, const ElementCopy& element);
  Status FillNeutral(std::byte* to, std::uint64_t bytes);
  Status CopyBatched(const std::vector<SegmentCopy>& copies, const ElementCopy& element);
  ElementCopy ByteCopy() const { return {.dtype = DType::kUInt8}; }

  DeviceRuntime& runtime_;
  NcclCommunicator* communicator_;
  NcclFusionMemory& memory_;
  CollectiveCall& call_;
};

}  // namespace hora
