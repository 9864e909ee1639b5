// A communicator of the fake NCCL: enqueues operations on simulated streams and reports their
// state.
#pragma once

#include <atomic>
#include <functional>
#include <map>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "fake_nccl/exchange.h"
#include "fake_nccl/fake_nccl.h"
#include "hora/base/mutex.h"

namespace hora::fake_nccl {

using nccl::DataType;
using nccl::RedOp;
using NcclResult = nccl::Result;

FakeNcclControl& Control();

enum class Kind : std::uint32_t {
  kAllReduce,
  kReduce,
  kReduceScatter,
  kAllGather,
  kBroadcast,
  kSend,
  kRecv
};

struct Operation {
  Kind kind = Kind::kAllReduce;
  const void* from = nullptr;
  void* to = nullptr;
  std::size_t count = 0;
  DataType type = DataType::kUint8;
  RedOp op = RedOp::kSum;
  int root = 0;             // or peer
  bool registered = false;  // whether its buffers are registered; must match on all ranks
};

std::size_t BytesOf(DataType type);

// Shared by the caller's handle and the enqueued work. Thread-safe.
class Communicator : public std::enable_shared_from_this<Communicator> {
 public:
  Communicator(std::string name, int rank, int size, bool blocking);
  ~Communicator();

  int rank() const { return region_.rank(); }
  int size() const { return region_.size(); }
  const std::string& name() const { return region_.name(); }
  bool blocking() const { return blocking_; }

  // Implements ncclCommGetAsyncError, and completes the pending call once it is due.
  NcclResult Poll();
  // Enqueues the operations of a group, immediately or after the configured number of polls.
  NcclResult Launch(std::vector<Operation> group, void* stream);
  void Finalize();
  void Abort();
  NcclResult Fail(NcclResult result);
  // Blocks until the test clears `fault`, if faults apply to this rank.
  void HangWhile(const std::atomic<bool>& fault);

  // Sets a callback for when creation completes or is aborted, to mimic NCCL's late writes.
  void OnCreated(std::function<void()> done);

  void* Register(const void* memory, std::size_t bytes);
  bool Deregister(void* handle);

 private:
  bool IsFaulty() const;
  bool IsRegistered(const Operation& operation);
  bool IsReached(int at) const { return at != 0 && IsFaulty() && launched_.load() == at; }
  void Enqueue(std::vector<Operation> group, void* stream);
  bool Run(const std::vector<Operation>& group);
  bool RunOne(const Operation& operation);
  bool RunTransfers(const std::vector<Operation>& group);

  SharedRegion region_;
  const bool blocking_;
  std::atomic<bool> aborted_{false};
  std::atomic<NcclResult> error_{NcclResult::kSuccess};
  std::atomic<int> on_streams_{0};
  std::atomic<int> launched_{0};

  Mutex mutex_;
  int polls_left_ HORA_GUARDED_BY(mutex_) = 0;
  std::function<void()> due_ HORA_GUARDED_BY(mutex_);  // runs once no polls are left
  bool finalizing_ HORA_GUARDED_BY(mutex_) = false;
  // Keyed by registration handle.
  std::map<void*, std::pair<const std::byte*, std::size_t>> registered_ HORA_GUARDED_BY(mutex_);
  std::function<void()> on_created_ HORA_GUARDED_BY(mutex_);
};

}  // namespace hora::fake_nccl
