#include "hora/collectives/nccl/nccl_ops.h"

#include <algorithm>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/int_math.h"
#include "hora/collectives/byte_stream_ops.h"
#include "hora/cuda/capture_mode_guard.h"

namespace hora {
namespace {

using nccl::Api;
using nccl::Comm;

constexpr nccl::DataType kByteType = nccl::DataType::kUint8;

// A fused broadcast is packed in chunks of this size. The fusion buffer never shrinks, and the
// broadcast of a model can be far larger than the reductions of its training.
constexpr std::uint64_t kBroadcastChunkBytes = 4 << 20;

bool IsScaled(const ElementCopy& element) { return element.scale != 1.0 || element.divisor != 1; }

// Accumulates results, keeping the first error.
void Accumulate(nccl::Result& all, nccl::Result result) {
  if (all == nccl::Result::kSuccess || all == nccl::Result::kInProgress) all = result;
}

bool AreEqual(const std::vector<std::uint64_t>& bytes) {
  return std::adjacent_find(bytes.begin(), bytes.end(), std::not_equal_to<>()) == bytes.end();
}

ByteStream SliceOf(ByteStream& stream, std::uint64_t offset, std::uint64_t count) {
  std::vector<std::span<std::byte>> segments;
  stream.ForEachSegment(offset, count,
                        [&](std::span<std::byte> each) { segments.push_back(each); });
  return ByteStream(std::move(segments));
}

// Rounds up to 256 bytes, because kernels are faster on aligned addresses.
std::uint64_t AlignUp256(std::uint64_t bytes) { return RoundUp(bytes, 256); }

// Rounds up to the widest access of the copy kernels.
std::uint64_t AlignUp16(std::uint64_t bytes) { return RoundUp(bytes, 16); }

// Allocates with ncclMemAlloc, whose memory all GPUs and NVLink switches can access, or from the
// runtime if NCCL is too old. All ranks have the same version and must use the same kind of memory,
// so there is no fallback after a failure.
DeviceMemorySource NcclMemorySource(const NcclCommunicator& communicator,
                                    const std::shared_ptr<DeviceRuntime>& runtime, int device) {
  DeviceMemorySource plain = DeviceMemorySource::FromRuntime(runtime, device);
  const Api& api = communicator.library().api();
  if (api.mem_alloc == nullptr || api.mem_free == nullptr) return plain;
  return {.allocate = [&api](std::size_t bytes) -> Result<std::byte*> {
            void* memory = nullptr;
            const nccl::Result result = api.mem_alloc(&memory, bytes);
            if (result == nccl::Result::kSuccess) return static_cast<std::byte*>(memory);
            return Fail(Error(StatusCode::kResource,
                              "ncclMemAlloc: {} (set NCCL_DEBUG=WARN for details)",
                              api.get_error_string(result)));
          },
          .free =
              [runtime, free = api.mem_free](std::byte* memory) {
                const CaptureModeGuard guard(*runtime);
                static_cast<void>(free(memory));
              }};
}

}  // namespace

NcclFusionMemory::NcclFusionMemory(const std::shared_ptr<DeviceRuntime>& runtime, int device,
                                   NcclCommunicator& communicator,
                                   const ReclaimMemory& reclaim_memory, bool registers)
    : runtime_(runtime),
      communicator_(communicator),
      registers_(registers),
      shared_(NcclMemorySource(communicator, runtime, device), device, reclaim_memory),
      local_(runtime, device, reclaim_memory) {}

Result<std::byte*> NcclFusionMemory::Reserve(std::size_t bytes, bool on_all_ranks,
                                             DeviceStream stream) {
  const bool shared = on_all_ranks && registers_;
  DeviceBuffer& buffer = shared ? shared_ : local_;
  if (bytes <= buffer.whole().size()) return buffer.whole().data();
  const CaptureModeGuard guard(*runtime_);  // NCCL's driver calls would break a capture
  const NcclCommunicatorOptions& options = communicator_.options();
  const Result<std::span<std::byte>> memory = buffer.Reserve(bytes, [&] {
    Status status = DrainStream(*runtime_, options.device, stream, options.timeout,
                                [this] { return communicator_.Check(); });
    if (status.ok() && shared) registrations_.clear();
    return status;
  });
  if (!memory) {
    return Fail(Error(memory.error(), "rank {}: {}", options.global_ranks.Of(options.rank),
                      memory.error().message()));
  }
  if (shared) {
    const std::span<std::byte> whole = buffer.whole();  // also serves later, larger requests
    auto registration = communicator_.Register(whole.data(), whole.size());
    if (!registration) {
      return Fail(Error(registration.error(), "{}, or unset HORA_NCCL_REGISTER_BUFFERS",
                        registration.error().message()));
    }
    registrations_.push_back(std::move(*registration));
  }
  return memory->data();
}

// 32- and 64-bit floats are divided last. Narrower floats are divided first, because their sum
// could overflow. ncclAvg is not used: it rounds each operand, and NVLink switches cannot reduce
// with it.
NcclOps::Scaling NcclOps::ScalingOf() const {
  const OpParams& params = call_.params;
  const DType dtype = ComponentOf(params.dtype);
  Scaling scaling{.before = {.dtype = dtype}, .after = {.dtype = dtype}};
  if (dtype == DType::kBool) return scaling;
  scaling.before.scale = params.prescale;
  scaling.after.scale = params.postscale;
  if (params.reduce_op != ReduceOp::kAverage) return scaling;
  (SizeOf(dtype) > 2 ? scaling.after : scaling.before).divisor = call_.divisor;
  return scaling;
}

// A fused batch is always packed, because it may be contiguous on only some ranks.
std::byte* NcclOps::DirectPointer(ByteStream& stream, std::uint64_t bytes, std::size_t alignment) {
  return call_.fused ? nullptr : ContiguousDataOrNull(stream, 0, bytes, alignment);
}

std::byte* NcclOps::DirectPointer(std::vector<ByteStream>& streams, std::size_t alignment) {
  std::byte* const data = call_.fused ? nullptr : AdjacentDataOrNull(streams);
  return reinterpret_cast<std::uintptr_t>(data) % alignment == 0 ? data : nullptr;
}

Status NcclOps::CopyBatched(const std::vector<SegmentCopy>& copies, const ElementCopy& element) {
  if (copies.empty()) return Status::Ok();
  return runtime_.CopyMany(copies, element, call_.stream);
}

Status NcclOps::Copy(ByteStream& from, ByteStream& to, const ElementCopy& element) {
  std::vector<SegmentCopy> copies;
  const std::size_t size = SizeOf(element.dtype);
  ForEachSegmentPair(from, to, 0, to.size(),
                     [&](std::byte* source, std::byte* target, std::size_t bytes) {
                       if (source != target || IsScaled(element))
                         copies.push_back({source, target, bytes / size});
                     });
  return CopyBatched(copies, element);
}

Status NcclOps::Pack(std::vector<ByteStream>& from, std::byte* to, const ElementCopy& element) {
  std::vector<SegmentCopy> copies;
  for (ByteStream& stream : from) {
    stream.ForEachSegment(0, stream.size(), [&](std::span<std::byte> segment) {
      if (segment.data() != to || IsScaled(element)) {
        copies.push_back({segment.data(), to, segment.size() / SizeOf(element.dtype)});
      }
      to += segment.size();
    });
  }
  return CopyBatched(copies, element);
}

Status NcclOps::Unpack(std::byte* from, std::vector<ByteStream>& to, const ElementCopy& element,
                       const ByteStream* skipped) {
  std::vector<SegmentCopy> copies;
  for (ByteStream& stream : to) {
    stream.ForEachSegment(0, stream.size(), [&](std::span<std::byte> segment) {
      if (&stream != skipped) {
        copies.push_back({from, segment.data(), segment.size() / SizeOf(element.dtype)});
      }
      from += segment.size();
    });
  }
  return CopyBatched(copies, element);
}

Status NcclOps::ScaleInPlace(std::byte* data, std::uint64_t bytes, const ElementCopy& element) {
  if (!IsScaled(element) || bytes == 0) return Status::Ok();
  return CopyBatched({{data, data, bytes / SizeOf(element.dtype)}}, element);
}

Status NcclOps::FillNeutral(std::byte* to, std::uint64_t bytes) {
  const std::uint64_t bits = NeutralBits(call_.params.dtype, call_.params.reduce_op);
  const std::size_t size = SizeOf(ComponentOf(call_.params.dtype));
  const auto element = std::as_bytes(std::span(&bits, 1)).first(size);  // hosts are little-endian
  return runtime_.Fill(to, element, bytes / size, call_.stream);
}

Status NcclOps::RunSingleRank() {
  const OpParams& params = call_.params;
  if (!TraitsOf(params.kind).has_tensors) return Status::Ok();
  ElementCopy element = ByteCopy();
  if (TraitsOf(params.kind).reduces) {
    element.dtype = ComponentOf(params.dtype);
    if (params.dtype != DType::kBool) {
      element.scale = params.prescale * params.postscale;
      element.divisor = params.reduce_op == ReduceOp::kAverage ? call_.divisor : 1;
    }
  }
  return Copy(call_.inputs[0], call_.outputs[0], element);
}

Status NcclOps::Allreduce(const NcclReduction& reduction) {
  const std::uint64_t bytes = call_.bytes_per_rank[0];
  if (bytes == 0) return Status::Ok();
  if (call_.fused && !call_.tensor_bytes.empty()) return AllreducePadded(reduction);
  const Scaling scaling = ScalingOf();
  const std::size_t size = SizeOf(scaling.before.dtype);
  std::byte* const direct = DirectPointer(call_.outputs[0], bytes, size);
  const Result<std::byte*> work = direct != nullptr ? direct : ReserveScratch(bytes);
  if (!work) return work.error();
  const bool contributes = !call_.absent.Contains(communicator_->options().rank);
  std::byte* from = nullptr;
  if (contributes && !IsScaled(scaling.before)) from = DirectPointer(call_.inputs[0], bytes, size);
  Status status;
  if (from == nullptr) {
    from = *work;
    status = contributes ? Pack(call_.inputs, *work, scaling.before) : FillNeutral(*work, bytes);
  }
  if (status.ok()) status = EnqueueAllreduce(from, *work, bytes, reduction);
  if (!status.ok()) return status;
  return direct == nullptr ? Unpack(*work, call_.outputs, scaling.after)
                           : ScaleInPlace(*work, bytes, scaling.after);
}

// Aligns each tensor in the fusion buffer. Otherwise one tensor of an odd size would keep the copy
// kernels from using vectors for all later tensors. The result in the padding is discarded.
Status NcclOps::AllreducePadded(const NcclReduction& reduction) {
  std::uint64_t total = 0;
  for (const std::uint64_t bytes : call_.tensor_bytes) total += AlignUp16(bytes);
  const Result<std::byte*> work = ReserveScratch(total);
  if (!work) return work.error();
  std::vector<std::span<std::byte>> slots;
  std::byte* next = *work;
  for (const std::uint64_t bytes : call_.tensor_bytes) {
    if (bytes != 0) slots.emplace_back(next, bytes);
    next += AlignUp16(bytes);
  }
  ByteStream packed(std::move(slots));
  const Scaling scaling = ScalingOf();
  const bool contributes = !call_.absent.Contains(communicator_->options().rank);
  Status status =
      contributes ? Copy(call_.inputs[0], packed, scaling.before) : FillNeutral(*work, total);
  if (status.ok()) status = EnqueueAllreduce(*work, *work, total, reduction);
  return status.ok() ? Copy(packed, call_.outputs[0], scaling.after) : status;
}

Status NcclOps::EnqueueAllreduce(const std::byte* from, std::byte* to, std::uint64_t bytes,
                                 const NcclReduction& reduction) {
  const std::size_t count = bytes / SizeOf(ComponentOf(call_.params.dtype));
  return communicator_->Enqueue("allreduce", [&](const Api& api, Comm comm) {
    return api.all_reduce(from, to, count, reduction.type, reduction.op, comm, call_.stream.native);
  });
}

Status NcclOps::Reducescatter(const NcclReduction& reduction) {
  const std::vector<std::uint64_t>& sizes = call_.bytes_per_rank;
  const std::uint64_t total = call_.total_bytes();
  if (total == 0) return Status::Ok();
  const int self = communicator_->options().rank;
  const std::uint64_t own = sizes[static_cast<std::size_t>(self)];
  const Scaling scaling = ScalingOf();
  const std::size_t size = SizeOf(scaling.before.dtype);
  std::byte* from = IsScaled(scaling.before) ? nullptr : DirectPointer(call_.inputs, size);
  std::byte* const direct = DirectPointer(call_.outputs[0], own, size);
  const bool packs = from == nullptr;
  std::byte* to = direct;
  if (packs || direct == nullptr) {
    const Result<std::byte*> memory = ReserveScratch(AlignUp256(total) + own);
    if (!memory) return memory.error();
    if (packs) from = *memory;
    if (direct == nullptr) to = *memory + AlignUp256(total);
  }
  Status status = packs ? Pack(call_.inputs, from, scaling.before) : Status::Ok();
  if (!status.ok()) return status;
  const nccl::RedOp op = reduction.op;
  void* const stream = call_.stream.native;
  status = communicator_->Enqueue("reducescatter", [&](const Api& api, Comm comm) {
    if (AreEqual(sizes)) {
      return api.reduce_scatter(from, to, own / size, reduction.type, op, comm, stream);
    }
    nccl::Result all = nccl::Result::kSuccess;
    std::byte* part = from;
    for (int rank = 0; rank < call_.size; ++rank) {
      const std::uint64_t bytes = sizes[static_cast<std::size_t>(rank)];
      if (bytes != 0) {
        Accumulate(all, api.reduce(part, rank == self ? to : nullptr, bytes / size, reduction.type,
                                   op, rank, comm, stream));
      }
      part += bytes;
    }
    return all;
  });
  if (!status.ok()) return status;
  return direct == nullptr ? Unpack(to, call_.outputs, scaling.after)
                           : ScaleInPlace(to, own, scaling.after);
}

Status NcclOps::Allgather() {
  const std::vector<std::uint64_t>& sizes = call_.bytes_per_rank;
  const std::uint64_t total = call_.total_bytes();
  if (total == 0) return Status::Ok();
  const std::uint64_t own = sizes[static_cast<std::size_t>(communicator_->options().rank)];
  std::byte* from = DirectPointer(call_.inputs[0], own, 1);
  std::byte* const direct = DirectPointer(call_.outputs, 1);
  const bool packs = from == nullptr && own != 0;
  std::byte* to = direct;
  if (packs || direct == nullptr) {
    const Result<std::byte*> memory = ReserveScratch(AlignUp256(total) + own);
    if (!memory) return memory.error();
    if (direct == nullptr) to = *memory;
    if (packs) from = *memory + AlignUp256(total);
  }
  Status status = packs ? Pack(call_.inputs, from, ByteCopy()) : Status::Ok();
  if (!status.ok()) return status;
  void* const stream = call_.stream.native;
  status = communicator_->Enqueue("allgather", [&](const Api& api, Comm comm) {
    if (AreEqual(sizes)) return api.all_gather(from, to, own, kByteType, comm, stream);
    nccl::Result all = nccl::Result::kSuccess;
    std::byte* part = to;
    for (int rank = 0; rank < call_.size; ++rank) {
      const std::uint64_t bytes = sizes[static_cast<std::size_t>(rank)];
      const bool is_root = rank == communicator_->options().rank;
      if (bytes != 0) {
        Accumulate(
            all, api.broadcast(is_root ? from : part, part, bytes, kByteType, rank, comm, stream));
      }
      part += bytes;
    }
    return all;
  });
  if (!status.ok()) return status;
  return direct == nullptr ? Unpack(to, call_.outputs, ByteCopy()) : Status::Ok();
}

Status NcclOps::Broadcast() {
  const std::uint64_t bytes = call_.bytes_per_rank[0];
  const int root = call_.params.root_rank;
  const bool is_root = communicator_->options().rank == root;
  // NCCL broadcasts in place from the root's input, so the root copies its own output.
  ByteStream& tensors = is_root ? call_.inputs[0] : call_.outputs[0];
  // A single tensor is not divided, because some ranks may pass it to NCCL directly.
  const std::uint64_t chunk_bytes = call_.fused ? std::min(bytes, kBroadcastChunkBytes) : bytes;
  if (chunk_bytes == 0) return Status::Ok();
  std::byte* const direct = DirectPointer(tensors, bytes, 1);
  const Result<std::byte*> memory = direct != nullptr ? direct : ReserveScratch(chunk_bytes);
  if (!memory) return memory.error();
  std::byte* const data = *memory;
  for (std::uint64_t offset = 0; offset < bytes; offset += chunk_bytes) {
    const std::uint64_t count = std::min(chunk_bytes, bytes - offset);
    ByteStream chunk = SliceOf(tensors, offset, count);
    ByteStream packed({std::span(data, count)});
    Status status = is_root ? Copy(chunk, packed, ByteCopy()) : Status::Ok();
    if (!status.ok()) return status;
    status = communicator_->Enqueue("broadcast", [&](const Api& api, Comm comm) {
      return api.broadcast(data, data, count, kByteType, root, comm, call_.stream.native);
    });
    if (status.ok() && !is_root) status = Copy(packed, chunk, ByteCopy());
    if (!status.ok()) return status;
  }
  return is_root ? Copy(call_.inputs[0], call_.outputs[0], ByteCopy()) : Status::Ok();
}

Status NcclOps::Alltoall() {
  if (call_.total_bytes() == 0) return Status::Ok();
  // This rank copies its own part, except in a group of one, where the purpose is to test NCCL.
  const std::size_t self = call_.size == 1
                               ? call_.inputs.size()
                               : static_cast<std::size_t>(communicator_->options().rank);
  std::byte* from = DirectPointer(call_.inputs, 1);
  std::byte* to = DirectPointer(call_.outputs, 1);
  const bool packs = from == nullptr, unpacks = to == nullptr;
  if (packs || unpacks) {
    const std::uint64_t sent = AlignUp256(TotalBytes(call_.inputs));
    const Result<std::byte*> memory = ReserveScratch(sent + TotalBytes(call_.outputs));
    if (!memory) return memory.error();
    if (packs) from = *memory;
    if (unpacks) to = *memory + sent;
  }
  Status status;
  if (call_.size != 1) status = Copy(call_.inputs[self], call_.outputs[self], ByteCopy());
  if (status.ok() && packs) status = Pack(call_.inputs, from, ByteCopy());
  if (!status.ok()) return status;
  void* const stream = call_.stream.native;
  status = communicator_->Enqueue("alltoall", [&](const Api& api, Comm comm) {
    nccl::Result all = nccl::Result::kSuccess;
    std::byte* source = from;
    std::byte* target = to;
    for (std::size_t peer = 0; peer < call_.inputs.size(); ++peer) {
      const std::size_t sends = call_.inputs[peer].size(), receives = call_.outputs[peer].size();
      const int rank = static_cast<int>(peer);
      if (peer != self && sends != 0)
        Accumulate(all, api.send(source, sends, kByteType, rank, comm, stream));
      if (peer != self && receives != 0) {
        Accumulate(all, api.recv(target, receives, kByteType, rank, comm, stream));
      }
      source += sends;
      target += receives;
    }
    return all;
  });
  if (!status.ok() || !unpacks) return status;
  // Skip this rank's own part: it is already copied, and its slot in the buffer is uninitialized.
  return Unpack(to, call_.outputs, ByteCopy(), call_.outputs.data() + self);
}

}  // namespace hora
