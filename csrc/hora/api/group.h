// The implementations of Communicator and Work.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <vector>

#include "hora/api/collective.h"
#include "hora/api/job.h"
#include "hora/api/public_headers.h"
#include "hora/base/mutex.h"
#include "hora/engine/engine.h"
#include "hora/engine/name_ring.h"

namespace hora::api {

// The arguments of a send or receive, without its buffer.
struct Transfer {
  bool is_send = false;
  int peer = 0;  // a group rank
  int tag = 0;
};

// Calls the program's std::uncaught_exceptions; see Communicator::Join.
using ExceptionCounter = int (*)();

// One operation, which keeps its group and its operands until a wait has seen it finish. Only the
// waits and the destructor block. Not thread-safe.
class Operation {
 public:
  explicit Operation(const Status& error) : status_(ToPublic(error)) {}  // was never submitted
  Operation(std::shared_ptr<Group> group, std::shared_ptr<Handle> handle, Operands operands,
            std::optional<Transfer> transfer = std::nullopt);
  ~Operation();
  Operation(const Operation&) = delete;
  Operation& operator=(const Operation&) = delete;

  bool IsDone() const;
  v1::Status Wait(TimePoint deadline = TimePoint::max());
  bool Cancel();

 private:
  void FailAfterTimeout() const;
  bool Abandon();  // returns whether the operation no longer uses the program's memory

  std::shared_ptr<Group> group_;  // null once status_ is final
  std::shared_ptr<Handle> handle_;
  Operands operands_;
  std::optional<Transfer> transfer_;
  TimePoint started_{};
  int exceptions_ = 0;  // that were uncaught at the start
  Duration waited_{};   // for the transfer, in all waits together
  v1::Status status_;
};

// A group with its own engine. Thread-safe. No method throws.
class Group : public std::enable_shared_from_this<Group> {
 public:
  static Result<std::shared_ptr<Group>> OfAllRanks(const v1::InitOptions* options,  // may be null
                                                   ExceptionCounter uncaught_exceptions);
  Result<std::shared_ptr<Group>> Split(int color);

  Engine& engine() const { return *engine_; }
  ProcessSet& set() const { return engine_->global(); }
  int local_rank() const { return place_.local_rank; }
  int local_size() const { return place_.local_size; }
  int UncaughtExceptions() const { return uncaught_exceptions_(); }

  // Neither method blocks. `will_wait` is that of ProcessSet::Submit.
  std::unique_ptr<Operation> Start(const Collective& call, bool will_wait = false);
  std::unique_ptr<Operation> Start(const Transfer& transfer, const v1::ConstBuffer& buffer);
  v1::Status Run(const Collective& call) { return Start(call, /*will_wait=*/true)->Wait(); }

  Status Shutdown();

 private:
  Group(std::shared_ptr<Job> job, std::shared_ptr<Engine> engine, std::uint64_t key,
        ExceptionCounter uncaught_exceptions);
  // The last owner of the result shuts the group down, except in a forked child.
  static std::shared_ptr<Group> Make(std::shared_ptr<Job> job, std::shared_ptr<Engine> engine,
                                     std::uint64_t key, ExceptionCounter uncaught_exceptions);

  Result<std::shared_ptr<Handle>> Submit(const Collective& call, bool will_wait,
                                         Operands& operands);
  Result<std::shared_ptr<Group>> Derive(int color, const std::vector<int>& colors);

  const std::shared_ptr<Engine> engine_;
  const std::uint64_t key_;  // see Engine::Derive
  const bootstrap::RankTopology place_;
  const ExceptionCounter uncaught_exceptions_;

  Mutex mutex_;
  std::shared_ptr<Job> job_ HORA_GUARDED_BY(mutex_);  // null after Shutdown
  std::uint64_t splits_ HORA_GUARDED_BY(mutex_) = 0;

  Mutex names_mutex_;
  std::map<Collective::Kind, std::shared_ptr<NameRing>> names_ HORA_GUARDED_BY(names_mutex_);
};

}  // namespace hora::api
