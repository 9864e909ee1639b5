#include "fake_nccl/communicator.h"

#include <algorithm>
#include <chrono>
#include <cstdlib>
#include <cstring>
#include <thread>
#include <utility>

#include "hora/kernels/reduce/reduce.h"

// Exported by the test executable that loads this library. See simulated_device.h.
extern "C" void simulated_stream_enqueue(void* stream, void (*work)(void*), void (*release)(void*),
                                         void* context);

namespace hora::fake_nccl {
namespace {

DType DTypeOf(DataType type) {
  constexpr DType kTypes[] = {DType::kInt8,     DType::kUInt8,        DType::kInt32,
                              DType::kUInt32,   DType::kInt64,        DType::kUInt64,
                              DType::kFloat16,  DType::kFloat32,      DType::kFloat64,
                              DType::kBFloat16, DType::kFloat8E4M3FN, DType::kFloat8E5M2};
  return kTypes[static_cast<int>(type)];
}

ReduceOp ReduceOpOf(RedOp op) {
  constexpr ReduceOp kOps[] = {ReduceOp::kSum, ReduceOp::kProduct, ReduceOp::kMax, ReduceOp::kMin,
                               ReduceOp::kAverage};
  return kOps[static_cast<int>(op)];
}

const std::byte* At(const void* memory, std::size_t offset) {
  return static_cast<const std::byte*>(memory) + offset;
}
std::byte* At(void* memory, std::size_t offset) { return static_cast<std::byte*>(memory) + offset; }

struct OnStream {
  std::function<void()> work;
  static void Run(void* self) { static_cast<OnStream*>(self)->work(); }
  static void Release(void* self) { delete static_cast<OnStream*>(self); }
};

}  // namespace

std::size_t BytesOf(DataType type) { return SizeOf(DTypeOf(type)); }

Communicator::Communicator(std::string name, int rank, int size, bool blocking)
    : region_(std::move(name), rank, size), blocking_(blocking) {
  ++Control().communicators;
  polls_left_ = Control().polls;
}

Communicator::~Communicator() {
  --Control().communicators;
  Control().registrations -= static_cast<int>(registered_.size());
  for (const auto& [handle, range] : registered_) std::free(handle);
}

bool Communicator::IsFaulty() const {
  const int rank = Control().faults.rank;
  return rank == -1 || rank == region_.rank();
}

NcclResult Communicator::Fail(NcclResult result) {
  error_ = result;
  return result;
}

NcclResult Communicator::Poll() {
  if (error_ != NcclResult::kSuccess) return error_;
  std::function<void()> due;
  {
    const MutexLock lock(mutex_);
    if (!region_.complete() || (Control().faults.creation_hangs && IsFaulty())) {
      return NcclResult::kInProgress;
    }
    if (polls_left_ > 0) {
      --polls_left_;
      return NcclResult::kInProgress;
    }
    if (on_created_) std::exchange(on_created_, nullptr)();
    if (finalizing_ && on_streams_ != 0) return NcclResult::kInProgress;
    due = std::exchange(due_, {});
  }
  if (due) due();
  return error_;
}

NcclResult Communicator::Launch(std::vector<Operation> group, void* stream) {
  for (Operation& operation : group) {
    operation.registered = IsRegistered(operation);
    ++launched_;
    ++Control().operations;
    if (IsReached(Control().faults.fail_at)) return Fail(Control().faults.failure);
    if (IsReached(Control().faults.block_at)) {
      region_.Await([this] { return aborted_.load(); });
      return NcclResult::kInternalError;
    }
  }
  if (blocking_ || Control().polls == 0) {
    Enqueue(std::move(group), stream);
    return error_;
  }
  const MutexLock lock(mutex_);
  if (due_) ++Control().late;  // the caller did not wait for the previous call
  polls_left_ = Control().polls;
  due_ = [this, group = std::move(group), stream] { Enqueue(group, stream); };
  return NcclResult::kInProgress;
}

void Communicator::Enqueue(std::vector<Operation> group, void* stream) {
  const bool hangs = IsReached(Control().faults.hang_at);
  const bool fails = IsReached(Control().faults.fail_async_at);
  // Counted for as long as a stream or a graph holds the work.
  ++on_streams_;
  const std::shared_ptr<void> counted(nullptr,
                                      [self = shared_from_this()](void*) { --self->on_streams_; });
  auto work = [this, counted, group = std::move(group), hangs, fails] {
    std::this_thread::sleep_for(std::chrono::microseconds(Control().delay_us));
    if (fails) Fail(Control().faults.failure);
    if (hangs || fails || !Run(group)) region_.Await([this] { return aborted_.load(); });
  };
  simulated_stream_enqueue(stream, OnStream::Run, OnStream::Release, new OnStream{std::move(work)});
}

void Communicator::HangWhile(const std::atomic<bool>& fault) {
  if (IsFaulty()) region_.Await([&] { return !fault.load(); });
}

void Communicator::Finalize() {
  HangWhile(Control().faults.end.finalize_hangs);
  const MutexLock lock(mutex_);
  finalizing_ = true;
}

void Communicator::Abort() {
  ++Control().aborts;
  HangWhile(Control().faults.end.abort_hangs);
  aborted_ = true;
  region_.Wake();
  const MutexLock lock(mutex_);
  due_ = {};
  if (on_created_) std::exchange(on_created_, nullptr)();
}

void* Communicator::Register(const void* memory, std::size_t bytes) {
  const MutexLock lock(mutex_);
  ++Control().registrations;
  void* const handle = std::malloc(1);
  registered_[handle] = {static_cast<const std::byte*>(memory), bytes};
  return handle;
}

bool Communicator::IsRegistered(const Operation& operation) {
  const MutexLock lock(mutex_);
  const auto is_registered = [this](const void* memory) HORA_REQUIRES(mutex_) {
    const auto* const at = static_cast<const std::byte*>(memory);
    return std::ranges::any_of(registered_, [at](const auto& each) {
      const auto& [begin, bytes] = each.second;
      return at >= begin && at < begin + bytes;
    });
  };
  return is_registered(operation.from) && is_registered(operation.to);
}

bool Communicator::Deregister(void* handle) {
  const MutexLock lock(mutex_);
  if (registered_.erase(handle) == 0) return false;
  std::free(handle);
  --Control().registrations;
  return true;
}

void Communicator::OnCreated(std::function<void()> done) {
  const MutexLock lock(mutex_);
  on_created_ = std::move(done);
}

// Like NCCL, runs collectives sequentially and all sends and receives concurrently.
bool Communicator::Run(const std::vector<Operation>& group) {
  for (const Operation& operation : group) {
    const bool is_transfer = operation.kind == Kind::kSend || operation.kind == Kind::kRecv;
    if (!is_transfer && !RunOne(operation)) return false;
  }
  return RunTransfers(group);
}

bool Communicator::RunTransfers(const std::vector<Operation>& group) {
  std::vector<Outgoing> out;
  std::vector<Incoming> in;
  for (const Operation& op : group) {
    const Header header{static_cast<std::uint32_t>(Kind::kSend), 0, op.count * BytesOf(op.type)};
    if (op.kind == Kind::kSend) out.push_back({op.root, header, At(op.from, 0)});
    if (op.kind == Kind::kRecv) in.push_back({op.root, header, At(op.to, 0)});
  }
  return region_.Exchange(std::move(out), std::move(in), [this] { return aborted_.load(); });
}

// Each rank sends its operands directly to the ranks that need them, which reduce in rank order.
bool Communicator::RunOne(const Operation& op) {
  const std::size_t bytes = op.count * BytesOf(op.type);
  const auto kind = static_cast<std::uint32_t>(op.kind);
  const bool rooted = op.kind == Kind::kReduce || op.kind == Kind::kBroadcast;
  // Like NCCL, hangs if only some ranks use registered memory.
  const Header header{kind, rooted ? static_cast<std::uint32_t>(op.root) : 0, bytes,
                      op.registered && !rooted ? 1u : 0u};
  const bool gathers = op.kind == Kind::kAllGather || op.kind == Kind::kBroadcast;
  const bool sends = op.kind != Kind::kBroadcast || op.root == rank();
  const bool receives = op.kind != Kind::kReduce || op.root == rank();
  const auto group_size = static_cast<std::size_t>(size());
  std::vector<std::byte> operands(bytes * group_size);  // not in place: peers may still be reading
  std::vector<Outgoing> out;
  std::vector<Incoming> in;
  for (int peer = 0; peer < size(); ++peer) {
    const auto slot = static_cast<std::size_t>(peer);
    const std::size_t offset = op.kind == Kind::kReduceScatter ? slot * bytes : 0;
    if (sends && (op.kind != Kind::kReduce || peer == op.root)) {
      out.push_back({peer, header, At(op.from, offset)});
    }
    if (receives && (op.kind != Kind::kBroadcast || peer == op.root)) {
      in.push_back({peer, header, operands.data() + slot * bytes});
    }
  }
  if (!region_.Exchange(std::move(out), std::move(in), [this] { return aborted_.load(); })) {
    return false;
  }
  if (!receives || bytes == 0) return true;
  if (gathers) {
    const bool all = op.kind == Kind::kAllGather;
    const std::size_t from = all ? 0 : static_cast<std::size_t>(op.root) * bytes;
    std::memcpy(op.to, operands.data() + from, all ? operands.size() : bytes);
    return true;
  }
  std::vector<const std::byte*> sources;
  for (std::size_t peer = 0; peer < group_size; ++peer) {
    sources.push_back(operands.data() + peer * bytes);
  }
  std::byte* const to = At(op.to, 0);
  Reduce({.dtype = DTypeOf(op.type), .op = ReduceOpOf(op.op), .divisor = size()}, sources, {&to, 1},
         op.count);
  return true;
}

}  // namespace hora::fake_nccl
