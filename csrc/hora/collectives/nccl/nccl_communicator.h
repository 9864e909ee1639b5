// An NCCL communicator for a process set, with timeouts and asynchronous abort.
#pragma once

#include <chrono>
#include <cstddef>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <string_view>

#include "hora/base/clock.h"
#include "hora/collectives/nccl/nccl_handle.h"
#include "hora/collectives/nccl/nccl_library.h"
#include "hora/collectives/nccl/unique_id_exchange.h"
#include "hora/tensor/rank_map.h"

namespace hora {

struct NcclCommunicatorOptions {
  int rank = 0;
  int size = 1;
  int device = 0;                        // must be the calling thread's current device
  RankMap global_ranks;                  // for error messages
  std::string name;                      // name of the process set, for error messages
  Duration timeout{};                    // for creation
  std::optional<Duration> call_timeout;  // limits a launch; defaults to `timeout`
  std::function<Status()> abort_reason;  // non-OK once the group is aborted; thread-safe; optional
  std::function<void()> set_device;      // sets the device of NcclHandle's threads; optional
  Duration shutdown_timeout = std::chrono::seconds(5);  // limits finalize and abort separately
  // Called with the cause before an abort releases the streams, possibly by several threads.
  std::function<void(const Status&)> before_abort;  // optional
};

// Owns an NCCL communicator. Every wait has a deadline and ends soon after the group is aborted.
// Check, Abort, BeginShutdown and releasing a registration are thread-safe; other methods need
// external synchronization. A failure is visible to all callers immediately and starts an
// asynchronous abort. Only Shutdown waits for that abort.
class NcclCommunicator {
 public:
  // Collective. `exchange_id` distributes the unique ID, or rank 0's error. Returns kTimeout after
  // options.timeout, or the error from NCCL, `exchange_id` or options.abort_reason.
  static Result<std::unique_ptr<NcclCommunicator>> Create(
      std::shared_ptr<const NcclLibrary> library, const UniqueIdExchange& exchange_id,
      NcclCommunicatorOptions options);
  ~NcclCommunicator();  // calls Shutdown()
  NcclCommunicator(const NcclCommunicator&) = delete;
  NcclCommunicator& operator=(const NcclCommunicator&) = delete;

  const NcclCommunicatorOptions& options() const { return options_; }
  const NcclLibrary& library() const { return *library_; }

  // Calls `start(api, comm)` inside an NCCL group, on another thread, and returns once its
  // operations are on the stream. `start` must not block or throw. `op_name` is for error messages.
  // A failure is permanent and aborts the communicator; its message names the ranks, NCCL's error
  // and a hint.
  using Start = std::function<nccl::Result(const nccl::Api&, nccl::Comm)>;
  Status Enqueue(std::string_view op_name, const Start& start);

  // Returns the error from options.abort_reason or NCCL, if any, and then aborts the communicator
  // to unblock streams. Does not block: NCCL is not queried while another thread is calling it.
  Status Check();
  void Abort(const Status& cause);

  // Shutdown in phases, so that several communicators can shut down concurrently. Enqueue and
  // Register must not be called afterwards. BeginShutdown starts finalizing, which waits for all
  // ranks of the host. An abort cannot interrupt that, so first wait for the streams or call Abort.
  // AwaitShutdown waits until `until`, then starts an abort. Shutdown returns false if NCCL still
  // hangs at `deadline`; the communicator is then leaked, and NCCL may keep using its memory.
  void BeginShutdown();
  void AwaitShutdown(TimePoint until);
  bool Shutdown(TimePoint deadline);
  // Runs all phases. options.shutdown_timeout limits each wait, and options.timeout also limits the
  // first wait.
  bool Shutdown();

  // Registers `memory` with NCCL for the lifetime of the returned object. Returns null, on all
  // ranks, if registration is unsupported or disabled. Returns kResource if this buffer cannot be
  // registered; a rank may then use the unregistered buffer only if all ranks do the same.
  Result<std::shared_ptr<void>> Register(std::byte* memory, std::size_t bytes);

 private:
  struct PendingCall;

  NcclCommunicator(std::shared_ptr<const NcclLibrary> library, NcclCommunicatorOptions options);
  static nccl::Result Launch(NcclHandle& handle, PendingCall& call)
      HORA_REQUIRES(handle.call_mutex());
  Status AwaitCall(PendingCall& call, std::string_view op_name, Duration timeout,
                   TimePoint deadline);
  bool AbortIfGroupFailed();  // returns true if options.abort_reason is an error
  void AbortIfDue(std::string_view op_name, Duration timeout, TimePoint deadline);
  // Returns nullopt while a non-blocking call is in progress.
  std::optional<Status> QueryState(std::string_view op_name) HORA_REQUIRES(comm_->call_mutex());
  Status AbortWithError(std::string_view op_name, nccl::Result result, std::string_view detail);
  void BeginAbort(const Status& cause);
  std::string ErrorPrefix() const;

  const std::shared_ptr<const NcclLibrary> library_;
  const NcclCommunicatorOptions options_;
  const std::shared_ptr<NcclHandle> comm_;  // shared with registrations and the handle's threads
  bool is_leaked_ = false;
};

}  // namespace hora
