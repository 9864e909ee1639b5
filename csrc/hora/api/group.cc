#include "hora/api/group.h"

#include <algorithm>
#include <atomic>
#include <exception>
#include <new>
#include <string>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/hash.h"
#include "hora/base/logging.h"
#include "hora/engine/rank_report.h"
#include "hora/negotiation/error_format.h"

namespace hora::api {
namespace {

// During stack unwinding, the other ranks may start a collective this much later than this rank,
// and it still writes its output.
constexpr Duration kUnwindingGracePeriod = std::chrono::seconds(1);

// Calls `function`, which returns a Result, and converts its exceptions into errors.
template <class Function>
auto WithoutExceptions(const Function& function) -> decltype(function()) {
  try {
    return function();
  } catch (const std::bad_alloc&) {
    return Fail(Status(StatusCode::kResource, "out of memory"));
  } catch (const std::exception& failure) {
    return Fail(Status(StatusCode::kInternal, failure.what()));
  }
}

// Returns false at the deadline. The engine fails a collective that stalls.
bool WaitForHandle(ProcessSet& set, const Handle& handle, TimePoint deadline) {
  constexpr Duration kLongestWait = std::chrono::seconds(1);
  while (!handle.done()) {
    const TimePoint now = Now();
    if (now >= deadline) return false;
    set.Wait(handle, std::min(deadline, now + kLongestWait), now);
  }
  return true;
}

// The engine counts each run of consecutive ranks as a host; see Bootstrap::hosts.
bootstrap::RankTopology PlaceInGroup(const Job& job, Engine& engine) {
  const Topology& own = engine.topology();
  if (job.hosts().empty()) return {own.rank, own.size, own.local_rank, own.local_size};
  std::vector<int> hosts;
  for (int rank = 0; rank < own.size; ++rank) {
    hosts.push_back(job.hosts()[static_cast<std::size_t>(engine.global().global_ranks().Of(rank))]);
  }
  return bootstrap::PlaceRank(own.rank, hosts);
}

}  // namespace

Operation::Operation(std::shared_ptr<Group> group, std::shared_ptr<Handle> handle,
                     Operands operands, std::optional<Transfer> transfer)
    : group_(std::move(group)),
      handle_(std::move(handle)),
      operands_(std::move(operands)),
      transfer_(transfer),
      started_(Now()),
      exceptions_(group_->UncaughtExceptions()) {}

Operation::~Operation() {
  if (!IsDone() && group_->UncaughtExceptions() > exceptions_ && Abandon()) return;
  static_cast<void>(Wait());
}

bool Operation::Cancel() {
  if (IsDone() || !transfer_ || transfer_->is_send) return false;
  return group_->set().CancelReceive(
      *handle_,
      Error(StatusCode::kInvalidArgument,
            "{} was canceled, and has received nothing. Start another receive", handle_->name()));
}

// The peers may never start their side, because they wait for this rank's next call.
bool Operation::Abandon() try {
  ProcessSet& set = group_->set();
  if (transfer_ && !transfer_->is_send) return Cancel();
  if (transfer_) {
    set.DetachSend(transfer_->peer, *handle_);
    return true;
  }
  if (WaitForHandle(set, *handle_, started_ + kUnwindingGracePeriod) ||
      !set.DetachCollective(*handle_)) {
    return false;
  }
  static std::atomic<bool> has_warned{false};
  if (!has_warned.exchange(true)) {
    Log(LogLevel::kWarning, set.global_ranks().Of(set.rank()),
        fmt::format("an exception has destroyed the Work of {} before all ranks had started it. "
                    "The operation continues, but does not write its output on this rank",
                    Quoted(handle_->name())));
  }
  return true;
} catch (const std::bad_alloc&) {
  return false;
}

bool Operation::IsDone() const {
  return group_ == nullptr || handle_->done() || !CheckNotForked().ok();
}

v1::Status Operation::Wait(TimePoint deadline) {
  if (group_ == nullptr) return status_;
  if (const Status status = CheckNotForked(); !status.ok()) return ToPublic(status);
  ProcessSet& set = group_->set();
  if (transfer_) {
    const TimePoint start = Now();
    const TimePoint timeout = start + (Duration(set.config().stall_abort) - waited_);
    const bool is_done = WaitForHandle(set, *handle_, std::min(timeout, deadline));
    if (!is_done && timeout <= deadline) FailAfterTimeout();
    waited_ += Now() - start;
  }
  if (!WaitForHandle(set, *handle_, deadline)) {
    return ToPublic(Error(StatusCode::kTimeout,
                          "the wait for {} timed out; the operation is still pending, wait again",
                          Quoted(handle_->name())));
  }
  status_ = ToPublic(handle_->status());
  if (status_.ok() && operands_.on_written) status_ = operands_.on_written();
  operands_ = {};
  group_.reset();
  return status_;
}

void Operation::FailAfterTimeout() const {
  ProcessSet& set = group_->set();
  const auto [is_send, peer, tag] = *transfer_;
  const Status cause =
      Error(StatusCode::kStalled,
            "{} timed out after {:g} s. Start the matching {} on that rank, or call SetTimeout",
            handle_->name(), set.config().stall_abort.seconds(), is_send ? "receive" : "send")
          .WithReason(ErrorReason::kNeverSubmitted, RankSet::Of(set.global_ranks().Of(peer)));
  // These calls fail only for an invalid peer.
  static_cast<void>(is_send ? set.CancelSend(peer, cause) : set.CancelReceives(peer, tag, cause));
}

Group::Group(std::shared_ptr<Job> job, std::shared_ptr<Engine> engine, std::uint64_t key,
             ExceptionCounter uncaught_exceptions)
    : engine_(std::move(engine)),
      key_(key),
      place_(PlaceInGroup(*job, *engine_)),
      uncaught_exceptions_(uncaught_exceptions),
      job_(std::move(job)) {}

std::shared_ptr<Group> Group::Make(std::shared_ptr<Job> job, std::shared_ptr<Engine> engine,
                                   std::uint64_t key, ExceptionCounter uncaught_exceptions) {
  return {new Group(std::move(job), std::move(engine), key, uncaught_exceptions), [](Group* group) {
            if (group->Shutdown().code() != StatusCode::kNotInitialized) delete group;
          }};
}

Result<std::shared_ptr<Group>> Group::OfAllRanks(const v1::InitOptions* options,
                                                 ExceptionCounter uncaught_exceptions) {
  return WithoutExceptions([&] {
    return (options == nullptr ? Job::Join() : Job::Join(*options))
        .map([&](const std::shared_ptr<Job>& job) {
          return Make(job, job->engine(), job->key(), uncaught_exceptions);
        });
  });
}

Result<std::shared_ptr<Group>> Group::Split(int color) {
  return WithoutExceptions([&]() -> Result<std::shared_ptr<Group>> {
    std::vector<int> colors(static_cast<std::size_t>(set().size()));
    const v1::ConstBuffer input(&color, 1);
    const v1::Buffer output(colors);
    Operands operands;
    const Result<std::shared_ptr<Handle>> handle =
        Submit({Collective::Kind::kAllgather, "Communicator::Split", &input, &output},
               /*will_wait=*/true, operands);
    if (!handle) return Fail(handle.error());
    WaitForHandle(set(), **handle, TimePoint::max());
    if (!(*handle)->status().ok()) return Fail((*handle)->status());
    return Derive(color, colors);
  });
}

Result<std::shared_ptr<Group>> Group::Derive(int color, const std::vector<int>& colors) {
  std::vector<int> job_ranks;
  for (int rank = 0; rank < set().size(); ++rank) {
    if (colors[static_cast<std::size_t>(rank)] != color) continue;
    job_ranks.push_back(set().global_ranks().Of(rank));
  }
  Config config = set().config();
  config.stall_abort = Duration(config.stall_abort);  // a copy would share its value
  config.group.global_ranks = job_ranks;

  const MutexLock lock(mutex_);
  if (job_ == nullptr) return Fail(Error(StatusCode::kShutDown, "Split: this rank has shut down"));
  const std::uint64_t key =
      HashCombine(HashCombine(key_, ++splits_), static_cast<std::uint64_t>(color));
  Result<Engine::Owner> derived = engine_->Derive(key, job_ranks, std::move(config));
  if (!derived) return Fail(std::move(derived.error()));
  (*derived)->global().SetLabels({.name = fmt::format("split {}, color {}", splits_, color)});
  AddToReport(**derived, /*is_group=*/true);
  return Make(job_, std::move(*derived), key, uncaught_exceptions_);
}

std::unique_ptr<Operation> Group::Start(const Collective& call, bool will_wait) {
  Operands operands;
  Result<std::shared_ptr<Handle>> handle =
      WithoutExceptions([&] { return Submit(call, will_wait, operands); });
  if (!handle) return std::make_unique<Operation>(handle.error());
  return std::make_unique<Operation>(shared_from_this(), std::move(*handle), std::move(operands));
}

Result<std::shared_ptr<Handle>> Group::Submit(const Collective& call, bool will_wait,
                                              Operands& operands) {
  if (Status status = CheckNotForked(); !status.ok()) return Fail(std::move(status));
  Result<TensorEntry> entry = EntryOf(call, set(), operands);
  if (!entry) {
    return Fail(Error(entry.error(), "{}{}: {}", ToString(call.kind),
                      call.name.empty() ? "" : " " + Quoted(call.name), entry.error().message()));
  }
  MutexLock lock(names_mutex_, std::defer_lock);
  std::optional<AutoName> auto_name;
  if (call.name.empty()) {
    lock.lock();
    std::shared_ptr<NameRing>& ring = names_[call.kind];
    if (ring == nullptr) ring = std::make_shared<NameRing>(ToString(call.kind));
    auto_name.emplace(ring);
  }
  entry->request.name = auto_name ? auto_name->text() : call.name;
  const auto handle = entry->handle = std::make_shared<Handle>(entry->request.name);
  handle->set_has_generated_name(auto_name.has_value());
  if (Status status = set().Submit(std::move(*entry), will_wait); !status.ok()) {
    return Fail(std::move(status));
  }
  if (auto_name) auto_name->Commit();
  return handle;
}

std::unique_ptr<Operation> Group::Start(const Transfer& transfer, const v1::ConstBuffer& buffer) {
  Operands operands;
  Result<std::shared_ptr<Handle>> handle =
      WithoutExceptions([&]() -> Result<std::shared_ptr<Handle>> {
        if (Status status = CheckNotForked(); !status.ok()) return Fail(std::move(status));
        const auto [is_send, peer, tag] = transfer;
        const std::string name =
            fmt::format("{} rank {}, tag {}", is_send ? "send to" : "receive from", peer, tag);
        // The engine gives negative values other meanings.
        if (peer < 0 || tag < 0) {
          return Fail(Error(StatusCode::kInvalidArgument,
                            "{}: the rank and the tag must not be negative", name));
        }
        const Result<TensorView> view = ReadBuffer(buffer, /*is_output=*/!is_send, operands);
        if (!view) return Fail(Error(view.error(), "{}: {}", name, view.error().message()));
        auto started = std::make_shared<Handle>(name);
        Status status = is_send ? set().Send(peer, tag, view->bytes(), started)
                                : set().Receive(peer, tag, view->bytes(), started);
        if (!status.ok()) return Fail(std::move(status));
        return started;
      });
  if (!handle) return std::make_unique<Operation>(handle.error());
  return std::make_unique<Operation>(shared_from_this(), std::move(*handle), std::move(operands),
                                     transfer);
}

Status Group::Shutdown() {
  if (Status status = CheckNotForked(); !status.ok()) return status;
  const MutexLock lock(mutex_);
  Status status = engine_->Shutdown();
  if (status.ok()) job_.reset();
  return status;
}

}  // namespace hora::api
