#include "hora/collectives/nccl/nccl_communicator.h"

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <cstring>
#include <optional>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/base/mutex.h"
#include "hora/base/wait.h"

namespace hora {
namespace {

// How often a waiting thread checks options.abort_reason.
constexpr Duration kAbortReasonInterval = std::chrono::milliseconds(10);
constexpr WaitPolicy kNcclWaitPolicy{.spins = 100, .yield_for = std::chrono::microseconds(50)};

bool IsAccepted(nccl::Result result) {
  return result == nccl::Result::kSuccess || result == nccl::Result::kInProgress;
}

StatusCode CodeOf(nccl::Result result) {
  switch (result) {
    case nccl::Result::kSystemError:
    case nccl::Result::kRemoteError:
      return StatusCode::kPeerFailed;
    case nccl::Result::kInvalidArgument:
    case nccl::Result::kInvalidUsage:
      return StatusCode::kInvalidArgument;
    default:
      return StatusCode::kInternal;
  }
}

std::string_view HintFor(nccl::Result result) {
  switch (result) {
    case nccl::Result::kRemoteError:
      return "a rank has exited or is unreachable; check the other ranks' logs first";
    case nccl::Result::kInvalidUsage:
      return "check the NCCL_ variables and /etc/nccl.conf, and set NCCL_DEBUG=WARN for details";
    default:
      return "set NCCL_DEBUG=WARN for details";
  }
}

// Returns NCCL's last error text as a suffix for a message, or "" if there is none.
std::string LastError(const nccl::Api& api, nccl::Comm comm) {
  const char* const last = api.get_last_error(comm);
  return last == nullptr || *last == '\0' ? "" : fmt::format(" ({})", last);
}

// The first byte of rank 0's message. Sending an error lets the peers fail without waiting.
constexpr char kIdTag = 'i', kErrorTag = 'e';

Result<nccl::UniqueId> DecodeId(const std::string& message) {
  nccl::UniqueId id;
  if (!message.empty() && message[0] == kErrorTag) {
    return Fail(Status(StatusCode::kPeerFailed, message.substr(1)));
  }
  if (message.size() != 1 + sizeof(id) || message[0] != kIdTag) {
    return Fail(Error(StatusCode::kInternal, "received an invalid NCCL unique ID"));
  }
  std::memcpy(id.internal, message.data() + 1, sizeof(id));
  return id;
}

std::string EncodeNewId(const nccl::Api& api, int rank) {
  nccl::UniqueId id{};
  const nccl::Result result = api.get_unique_id(&id);
  if (result == nccl::Result::kSuccess) return kIdTag + std::string(id.internal, sizeof(id));
  std::string message =
      kErrorTag + fmt::format("rank {} cannot create a unique ID: {}{}", rank,
                              api.get_error_string(result), LastError(api, nullptr));
  message.resize(std::min(message.size(), kMaxUniqueIdMessageBytes));
  return message;
}

}  // namespace

// The state that a call on the call thread shares with its caller, who may abandon the call.
struct NcclCommunicator::PendingCall {
  void Complete(const nccl::Api& api, nccl::Result call_result) {
    result = call_result;
    if (!IsAccepted(result)) detail = LastError(api, nullptr);
    done.store(1);
    FutexWakeAll(done);
  }

  Mutex mutex;
  const Start* start HORA_GUARDED_BY(mutex) = nullptr;  // the caller's; null once abandoned
  nccl::Result result = nccl::Result::kSuccess;
  std::string detail;
  std::atomic<std::uint32_t> done{0};  // a futex; publishes the two fields above
};

Result<std::unique_ptr<NcclCommunicator>> NcclCommunicator::Create(
    std::shared_ptr<const NcclLibrary> library, const UniqueIdExchange& exchange_id,
    NcclCommunicatorOptions options) {
  std::unique_ptr<NcclCommunicator> created(
      new NcclCommunicator(std::move(library), std::move(options)));
  constexpr std::string_view kErrorContext = "cannot create a communicator";
  const TimePoint deadline = Now() + created->options_.timeout;
  const NcclCommunicatorOptions& own_options = created->options_;
  const nccl::Api& api = created->library_->api();
  const Result<std::string> message = exchange_id(
      own_options.rank == 0 ? EncodeNewId(api, own_options.global_ranks.Of(0)) : "", deadline);
  const Result<nccl::UniqueId> id = message ? DecodeId(*message) : Fail(message.error());
  if (!id) {
    return Fail(Error(id.error(), "{} {}: {}", created->ErrorPrefix(), kErrorContext,
                      id.error().message()));
  }
  // All other threads may be blocked inside the driver until the abort ends a kernel.
  const auto poll = [self = created.get()] { self->AbortIfGroupFailed(); };
  if (Status status = created->comm_->Start(poll); !status.ok()) {
    return Fail(
        Error(status, "{} {}: {}", created->ErrorPrefix(), kErrorContext, status.message()));
  }
  const auto call = std::make_shared<PendingCall>();
  NcclHandle* const handle = created->comm_.get();
  handle->Post([call, handle, id = *id, size = own_options.size, rank = own_options.rank]()
                   HORA_REQUIRES(handle->call_mutex()) {
                     call->Complete(handle->api(), handle->Create(size, id, rank));
                   });
  if (Status status = created->AwaitCall(*call, kErrorContext, own_options.timeout, deadline);
      !status.ok()) {
    return Fail(status);
  }
  return created;
}

NcclCommunicator::NcclCommunicator(std::shared_ptr<const NcclLibrary> library,
                                   NcclCommunicatorOptions options)
    : library_(std::move(library)),
      options_(std::move(options)),
      comm_(std::make_shared<NcclHandle>(library_, options_.set_device)) {}

NcclCommunicator::~NcclCommunicator() { Shutdown(); }

bool NcclCommunicator::Shutdown() {
  BeginShutdown();
  AwaitShutdown(Now() + std::min(options_.shutdown_timeout, options_.timeout));
  return Shutdown(Now() + options_.shutdown_timeout);
}

void NcclCommunicator::BeginShutdown() { comm_->BeginFinalize(); }

void NcclCommunicator::AwaitShutdown(TimePoint until) {
  while (!is_leaked_ && !comm_->is_aborted() &&
         !comm_->AwaitShutdown(std::min(until, Now() + kAbortReasonInterval))) {
    if (!AbortIfGroupFailed() && Now() >= until) {
      Abort(Status(StatusCode::kTimeout,
                   "shutdown timed out waiting for the GPU or for the other ranks of this host; "
                   "check whether they are stopped or stuck"));
    }
  }
}

bool NcclCommunicator::Shutdown(TimePoint deadline) {
  if (is_leaked_) return false;
  if (comm_->AwaitShutdown(deadline)) return true;
  is_leaked_ = true;
  Log(LogLevel::kWarning, options_.global_ranks.Of(options_.rank),
      fmt::format("{}; NCCL did not shut down in time, so the communicator and its GPU resources "
                  "are leaked",
                  comm_->failure().message()));
  return false;
}

std::string NcclCommunicator::ErrorPrefix() const {
  const RankSet ranks = options_.global_ranks.Of(RankSet::AllOf(options_.size));
  return fmt::format(
      "NCCL, rank {} (cuda:{}) of '{}', ranks {}:", options_.global_ranks.Of(options_.rank),
      options_.device, options_.name, ranks.ToString());
}

Status NcclCommunicator::AbortWithError(std::string_view op_name, nccl::Result result,
                                        std::string_view detail) {
  BeginAbort(Error(CodeOf(result), "{} {}: {}{}; {}", ErrorPrefix(), op_name,
                   library_->api().get_error_string(result), detail, HintFor(result)));
  return comm_->failure();
}

void NcclCommunicator::Abort(const Status& cause) {
  if (comm_->is_aborted()) return;
  BeginAbort(Error(cause, "{} aborted: {}", ErrorPrefix(), cause.message()));
}

void NcclCommunicator::BeginAbort(const Status& cause) {
  if (options_.before_abort) options_.before_abort(cause);
  comm_->BeginAbort(cause);
}

bool NcclCommunicator::AbortIfGroupFailed() {
  const Status abort_reason = options_.abort_reason ? options_.abort_reason() : Status::Ok();
  if (!abort_reason.ok()) Abort(abort_reason);
  return !abort_reason.ok();
}

void NcclCommunicator::AbortIfDue(std::string_view op_name, Duration timeout, TimePoint deadline) {
  if (!AbortIfGroupFailed() && Now() >= deadline) {
    Abort(Error(StatusCode::kTimeout,
                "{}: timed out after {} s; a rank has not joined or is unreachable "
                "(NCCL_DEBUG=INFO shows the interface in use, NCCL_SOCKET_IFNAME selects one)",
                op_name, Seconds(timeout)));
  }
}

// Returns early if the communicator is aborted; the call may then still be running.
Status NcclCommunicator::AwaitCall(PendingCall& call, std::string_view op_name, Duration timeout,
                                   TimePoint deadline) {
  const auto is_done = [&] { return call.done.load() != 0; };
  for (SpinUntil(kNcclWaitPolicy, is_done); !is_done();) {
    AbortIfDue(op_name, timeout, deadline);
    if (comm_->is_aborted()) return comm_->failure();
    FutexWait(call.done, 0, Now() + kAbortReasonInterval);
  }
  if (call.result == nccl::Result::kSuccess) return Status::Ok();
  if (call.result != nccl::Result::kInProgress) {
    return AbortWithError(op_name, call.result, call.detail);
  }
  // NCCL_COMM_BLOCKING=0 has made the communicator non-blocking.
  while (true) {
    if (const MutexLock lock(comm_->call_mutex()); auto state = QueryState(op_name)) return *state;
    comm_->SleepUnlessAborted(Now() + kNcclPollInterval);
    AbortIfDue(op_name, timeout, deadline);
  }
}

std::optional<Status> NcclCommunicator::QueryState(std::string_view op_name) {
  const nccl::Comm comm = comm_->get();
  if (comm == nullptr) return comm_->failure();
  const nccl::Api& api = library_->api();
  nccl::Result state = nccl::Result::kSuccess;
  const nccl::Result query_result = api.get_async_error(comm, &state);
  if (query_result != nccl::Result::kSuccess) state = query_result;
  if (state == nccl::Result::kInProgress) return std::nullopt;
  if (state == nccl::Result::kSuccess) return Status::Ok();
  return AbortWithError(op_name, state, LastError(api, comm));
}

// Runs on the call thread.
nccl::Result NcclCommunicator::Launch(NcclHandle& handle, PendingCall& call) {
  const nccl::Api& api = handle.api();
  MutexLock lock(call.mutex);
  const nccl::Comm comm = handle.get();
  if (comm == nullptr || call.start == nullptr) return nccl::Result::kInvalidUsage;  // aborted
  nccl::Result result = api.group_start();
  if (result != nccl::Result::kSuccess) return result;
  result = (*call.start)(api, comm);
  lock.unlock();  // only ncclGroupEnd can block
  // End the group even after a failure. It is thread-local and would absorb later calls.
  const nccl::Result end_result = api.group_end();
  return IsAccepted(result) ? end_result : result;
}

Status NcclCommunicator::Enqueue(std::string_view op_name, const Start& start) {
  const auto call = std::make_shared<PendingCall>();
  MutexLock lock(call->mutex);
  call->start = &start;
  lock.unlock();
  NcclHandle* const handle = comm_.get();
  const bool is_posted = handle->Post([call, handle]() HORA_REQUIRES(handle->call_mutex()) {
    call->Complete(handle->api(), Launch(*handle, *call));
  });
  if (!is_posted) return comm_->failure();
  const Duration timeout = options_.call_timeout.value_or(options_.timeout);
  Status status = AwaitCall(*call, op_name, timeout, Now() + timeout);
  if (status.ok()) return status;
  // Until the abort has interrupted it, the call may still launch work on the caller's memory.
  const TimePoint abandon_at = Now() + kNcclAbortGracePeriod + options_.shutdown_timeout;
  while (call->done.load() == 0 && Now() < abandon_at) FutexWait(call->done, 0, abandon_at);
  lock.lock();
  call->start = nullptr;
  return status;
}

Status NcclCommunicator::Check() {
  AbortIfGroupFailed();
  if (comm_->is_aborted() || !comm_->call_mutex().try_lock()) return comm_->failure();
  const MutexLock call_lock(comm_->call_mutex(), std::adopt_lock);
  return QueryState("asynchronous error").value_or(Status::Ok());
}

Result<std::shared_ptr<void>> NcclCommunicator::Register(std::byte* memory, std::size_t bytes) {
  const nccl::Api& api = library_->api();
  if (api.register_buffer == nullptr || api.deregister_buffer == nullptr) return nullptr;
  const MutexLock call_lock(comm_->call_mutex());
  const nccl::Comm comm = comm_->get();
  if (comm == nullptr) return Fail(comm_->failure());
  void* registration = nullptr;
  const nccl::Result result = api.register_buffer(comm, memory, bytes, &registration);
  if (result != nccl::Result::kSuccess) {
    return Fail(Error(StatusCode::kResource, "{} cannot register {} bytes: {}{}; {}", ErrorPrefix(),
                      bytes, api.get_error_string(result), LastError(api, comm), HintFor(result)));
  }
  if (registration == nullptr) return nullptr;
  return std::shared_ptr<void>(registration, [handle = comm_](void* nccl_registration) {
    if (handle->is_closed()) return;  // teardown releases all registrations
    const MutexLock lock(handle->call_mutex());
    if (handle->get() != nullptr) handle->api().deregister_buffer(handle->get(), nccl_registration);
  });
}

}  // namespace hora
