#include "hora/engine/lanes/device_lane.h"

#include <algorithm>
#include <chrono>
#include <deque>
#include <utility>

#include "hora/base/check.h"
#include "hora/base/clock.h"
#include "hora/base/format.h"
#include "hora/base/handoff.h"
#include "hora/base/hash.h"
#include "hora/base/logging.h"
#include "hora/collectives/hierarchical/columns.h"
#include "hora/collectives/hierarchical/hierarchical_backend.h"
#include "hora/collectives/nccl/nccl_variables.h"
#include "hora/cuda/capture_mode_guard.h"
#include "hora/cuda/device_guard.h"
#include "hora/engine/lanes/allgather_strings.h"

namespace hora {
namespace {

// The longest time that Close waits for the device after an abort.
constexpr Duration kMaxShutdownTimeout = std::chrono::seconds(5);

Result<std::shared_ptr<const NcclLibrary>> OpenNccl(const std::string& file) {
  // Do not fall back to another library if the user has configured a file.
  return file.empty() ? NcclLibrary::Open({"libnccl.so.2"}) : NcclLibrary::Open({file}, file);
}

LaunchGroup LaunchGroupOf(const DeviceLaneOptions& options) {
  LaunchGroup group{.rank = options.rank,
                    .size = options.layout.size(),
                    .global_ranks = options.global_ranks,
                    .name = options.name,
                    .priority = HashCombine(0, options.key),
                    .timeout = options.timeout,
                    .preemption = options.preemption};
  for (int rank = 0; rank < group.size; ++rank) {
    group.priority =
        HashCombine(group.priority, static_cast<std::uint64_t>(group.global_ranks.Of(rank)));
  }
  return group;
}

}  // namespace

void LeakUntilExit(std::shared_ptr<void> what) {
  static auto* const leaked = new std::vector<std::shared_ptr<void>>();  // never destroyed
  static Mutex mutex;
  const MutexLock lock(mutex);
  leaked->push_back(std::move(what));
}

// Members are destroyed in reverse order, so each may use those above it.
struct DeviceLane::Opened {
  struct Pending {
    Marked mark;
    TimePoint since;  // when this became the oldest pending event
    bool is_stalled = false;
  };

  Opened(std::shared_ptr<DeviceRuntime> device_runtime, int device, OwnedStream owned_stream,
         const ReclaimMemory& reclaim_memory)
      : runtime(std::move(device_runtime)),
        index(device),
        stream(std::move(owned_stream)),
        scratch(runtime, device, reclaim_memory) {}

  const std::shared_ptr<DeviceRuntime> runtime;
  const int index;
  Mutex mutex;
  std::deque<Pending> marks HORA_GUARDED_BY(mutex);
  Status nccl_failure HORA_GUARDED_BY(mutex);
  std::optional<Stall> timeout HORA_GUARDED_BY(mutex);

  std::string description;  // of the selected backend
  OwnedStream stream;
  DeviceBuffer scratch;
  std::shared_ptr<StagedBackend> staged;
  std::unique_ptr<CollectiveBackend> direct;  // NCCL or hierarchical; null if all is staged
  NcclBackend* nccl = nullptr;                // points into `direct`
  std::unique_ptr<ColumnPipeline> columns;    // null unless `direct` is hierarchical
};

struct DeviceLane::Opening {
  std::unique_ptr<Opened> opened;  // null if this rank cannot use its GPU
  std::shared_ptr<const NcclLibrary> library;
  std::unique_ptr<NcclCommunicator> communicator;
  GpuBackendSelection selection;
  bool registers_buffers = false;
};

DeviceLane::DeviceLane(CollectiveBackend& host, std::shared_ptr<DeviceContext> device,
                       DeviceLaneOptions options)
    : host_(host),
      device_(std::move(device)),
      options_(std::move(options)),
      launch_group_(LaunchGroupOf(options_)) {
  if (device_ != nullptr && launch_group_.size > 1) ++device_->communicators();
}

DeviceLane::~DeviceLane() { Close(); }

Duration DeviceLane::shutdown_timeout() const {
  return std::min(kMaxShutdownTimeout, options_.timeout / 2);
}

bool DeviceLane::Close() {
  const bool is_counted = !std::exchange(is_closed_, true) && launch_group_.size > 1;
  if (device_ != nullptr && is_counted) --device_->communicators();
  {
    const MutexLock lock(mutex_);
    launch_lock_.reset();
  }
  std::shared_ptr<Opened> opened = this->opened();
  if (opened == nullptr) return true;
  const auto is_idle_by = [&](TimePoint until) {
    const Status status = DrainStream(*opened->runtime, opened->index, opened->stream.get(),
                                      until - Now(), [] { return Status::Ok(); });
    return status.ok() || status.code() == StatusCode::kInternal;  // a failed device runs nothing
  };
  if (opened->nccl != nullptr) {
    if (!is_idle_by(Now() + shutdown_timeout() / 2)) opened->nccl->Abort(ClosedError());
    FinalizeNccl();
    opened->nccl->AwaitShutdown(Now() + options_.timeout);  // the GPU of a peer may lag behind
  }
  {
    const MutexLock lock(mutex_);
    opened_.reset();
  }
  const TimePoint deadline = Now() + shutdown_timeout();
  const bool is_idle = is_idle_by(deadline);
  const bool nccl_done = opened->nccl == nullptr || opened->nccl->Shutdown(deadline);
  marked_.store(0);
  if (is_idle && nccl_done) return true;
  if (!is_idle) {
    Log(LogLevel::kWarning, options_.global_ranks.Of(options_.rank),
        fmt::format("timed out waiting for cuda:{} to finish the operations of {}; their memory is "
                    "not freed",
                    opened->index, options_.name));
  }
  // The device or NCCL may still write to this memory, so it must never be reused.
  LeakUntilExit(std::move(opened));
  return false;
}

Status DeviceLane::ClosedError() const {
  return Error(StatusCode::kShutDown, "rank {}: {} has shut down",
               options_.global_ranks.Of(options_.rank), options_.name);
}

Status DeviceLane::Open() {
  if (is_closed_) return ClosedError();
  if (is_open_) return Status::Ok();
  Opening opening;
  const GpuCapabilities local = Prepare(opening);
  const Result<std::vector<std::string>> texts = Exchange(local.ToText());
  if (!texts) return texts.error();
  std::vector<GpuCapabilities> all_caps;
  for (const std::string& text : *texts) {
    Result<GpuCapabilities> caps = GpuCapabilities::FromText(text);
    if (!caps) return caps.error();
    all_caps.push_back(std::move(*caps));
  }
  Result<GpuBackendSelection> selection =
      SelectGpuBackend(all_caps, options_.global_ranks, options_.layout, options_.flat);
  if (!selection) {
    unusable_reason_ = selection.error();
    is_open_ = true;
    return Status::Ok();
  }
  opening.selection = std::move(*selection);
  opening.registers_buffers = std::ranges::all_of(all_caps, &GpuCapabilities::registers_buffers);
  if (opening.selection.backend != GpuBackend::kStaged) {
    {
      const MutexLock lock(mutex_);
      launch_lock_ = LaunchLock::Of(local.gpu);
    }
    // Creation synchronizes the device and the ranks, so it needs a place in the launch order too.
    const Result<LaunchGuard> guard =
        LockLaunches(*opening.opened, /*is_reserved=*/false, launch_group_, host_);
    if (!guard) return guard.error();
    if (Status status = CreateNccl(opening); !status.ok()) return ReportFailedStart(status);
  }
  is_open_ = true;
  MakeBackends(opening);
  opening.opened->description = opening.selection.Describe("NCCL");
  LogSelection(opening);
  {
    const MutexLock lock(mutex_);
    opened_ = std::move(opening.opened);
  }
  has_active_nccl_.store(opened_->nccl != nullptr);
  // An Abort that ran during Open had no communicator to abort, so check for an abort again.
  const Status abort_reason = options_.abort_reason ? options_.abort_reason() : Status::Ok();
  if (!abort_reason.ok()) Abort(abort_reason);
  return abort_reason;
}

void DeviceLane::MakeBackends(Opening& opening) {
  Opened& opened = *opening.opened;
  std::unique_ptr<NcclBackend> nccl;
  if (opening.communicator != nullptr) {
    NcclBackendOptions options{
        .call_for_single_rank = options_.config.nccl_single_rank,
        .reclaim_memory = [device = device_] { device->EmptyAllocatorCache(); },
        .registers_buffers = opening.registers_buffers};
    nccl = std::make_unique<NcclBackend>(opened.runtime, opened.index,
                                         std::move(opening.communicator), std::move(options));
    opened.nccl = nccl.get();
  }
  opened.staged = MakeStagedBackend(opened, host_, options_.rank, options_.global_ranks);
  if (opening.selection.backend != GpuBackend::kHierarchical) {
    opened.direct = std::move(nccl);
    return;
  }
  const HostLayout& layout = options_.layout;
  const std::vector<int> columns = ColumnsOfRank(layout, options_.rank);
  HierarchicalBackend::Backends across;
  std::vector<StagedBackend*> staged_columns;
  for (std::size_t i = 0; i < options_.across.size(); ++i) {
    auto staged =
        MakeStagedBackend(opened, *options_.across[i], layout.host_of(options_.rank),
                          options_.global_ranks.Subset(RanksOfColumn(layout, columns[i])));
    staged_columns.push_back(staged.get());
    across.push_back(std::move(staged));
  }
  auto hierarchy = std::make_unique<HierarchicalBackend>(layout, options_.rank, std::move(nccl),
                                                         std::move(across), opened.staged);
  opened.columns = std::make_unique<ColumnPipeline>(*hierarchy, HostOfColumns(opened),
                                                    std::move(staged_columns), *opened.runtime);
  opened.direct = std::move(hierarchy);
}

// The pipeline holds the lock only while it launches, so the communicator's ranks suffice.
ColumnPipeline::Host DeviceLane::HostOfColumns(Opened& opened) {
  const HostLayout& layout = options_.layout;
  const int host = layout.host_of(options_.rank);
  LaunchGroup local = launch_group_;
  local.rank = layout.local_of(options_.rank);
  local.size = layout.size_of(host);
  local.global_ranks = options_.global_ranks.Subset(layout.ranks_of(host));
  const auto with_launch_lock = [this, &opened, local](bool is_reserved,
                                                       const std::function<Status()>& while_waiting,
                                                       const std::function<Status()>& launch) {
    LaunchGroup group = local;
    group.preemption.yield = [&] {
      const Status status = while_waiting();
      return status.ok() && local.preemption.yield ? local.preemption.yield() : status;
    };
    const Result<LaunchGuard> guard = LockLaunches(opened, is_reserved, group, *options_.inside);
    return guard ? launch() : guard.error();
  };
  return {.size = local.size,
          .device = opened.nccl,
          .memory = options_.inside,
          .with_launch_lock = with_launch_lock};
}

std::unique_ptr<StagedBackend> DeviceLane::MakeStagedBackend(Opened& opened,
                                                             CollectiveBackend& inner, int rank,
                                                             RankMap global_ranks) const {
  StagingOptions options{.rank = rank,
                         .global_ranks = std::move(global_ranks),
                         .timeout = options_.timeout,
                         .abort_reason = options_.abort_reason,
                         .preemption = options_.preemption};
  // A device-to-host copy may be queued behind an NCCL operation that has failed.
  if (opened.nccl != nullptr) options.abort_reason = [nccl = opened.nccl] { return nccl->Check(); };
  return std::make_unique<StagedBackend>(opened.runtime, opened.index, device_->pinned(), inner,
                                         std::move(options));
}

// Reports errors in the result, because the other ranks wait for this rank's capabilities.
GpuCapabilities DeviceLane::Prepare(Opening& opening) {
  GpuCapabilities caps{.requested = options_.config.backend,
                       .registers_buffers = options_.config.registers_buffers,
                       .requires_tls = options_.config.requires_tls};
  if (caps.requested.empty() && options_.layout.hosts() > 1)
    caps.network = options_.assess_network();
  const Result<int> index = device_->SelectedOrDefault();
  if (!index) {
    caps.error = index.error().message();
    return caps;
  }
  const std::shared_ptr<DeviceRuntime> runtime = device_->runtime().value();
  const Result<DeviceProperties> properties = runtime->GetProperties(*index);
  Result<OwnedStream> stream = OwnedStream::Create(runtime, *index, /*urgent=*/true);
  const Status current = DeviceGuard(*runtime, *index).status();  // NCCL also sets the device
  if (!properties || !stream || !current.ok()) {
    caps.error = (!properties ? properties.error() : !stream ? stream.error() : current).message();
    return caps;
  }
  caps.gpu = GpuIdentity(properties->uuid);
  opening.opened = std::make_unique<Opened>(runtime, *index, std::move(*stream),
                                            [device = device_] { device->EmptyAllocatorCache(); });
  if (options_.config.backend == "staged") return caps;
  Result<std::shared_ptr<const NcclLibrary>> library = OpenNccl(options_.config.nccl_library);
  if (library) {
    opening.library = std::move(*library);
    caps.nccl_version = opening.library->version();
  } else {
    caps.nccl_error = library.error().message();
  }
  return caps;
}

// Creates a communicator over the whole set or, if hierarchical, over its ranks on this host.
Status DeviceLane::CreateNccl(Opening& opening) {
  const HostLayout& layout = options_.layout;
  NcclCommunicatorOptions group{
      .rank = options_.rank,
      .size = layout.size(),
      .device = opening.opened->index,
      .global_ranks = options_.global_ranks,
      .name = options_.name,
      .timeout = options_.timeout / 2,  // ends before the timeouts of ranks that wait for this one
      .abort_reason = options_.abort_reason,
      .set_device =
          [runtime = opening.opened->runtime, index = opening.opened->index] {
            static_cast<void>(runtime->MakeCurrent(index));
            // This thread only calls NCCL, so the capture mode need not be restored.
            runtime->ExchangeCaptureMode(CaptureMode::kRelaxed);
          },
      .shutdown_timeout = shutdown_timeout() / 2,
      // A communicator that outlives this lane is leaked, and is never used again.
      .before_abort = [this, opened = opening.opened.get()](
                          const Status& cause) { RecordAbort(*opened, cause); }};
  std::string key = "nccl/" + options_.key;
  if (opening.selection.backend == GpuBackend::kHierarchical) {
    const int host = layout.host_of(options_.rank);
    group.rank = layout.local_of(options_.rank);
    group.size = layout.size_of(host);
    group.global_ranks = options_.global_ranks.Subset(layout.ranks_of(host));
    key += fmt::format(".{}", host);
  }
  UniqueIdExchange exchange = [this](const std::string& local, TimePoint) {
    return Exchange(local).map([](const std::vector<std::string>& ids) { return ids.front(); });
  };
  if (options_.store != nullptr) {
    exchange =
        ExchangeViaStore(options_.store, std::move(key), group.rank == 0, options_.abort_reason);
  }
  HandOffNow();  // the guards belong to one thread, and the creation waits for all ranks
  const DeviceGuard current(*opening.opened->runtime, opening.opened->index);
  if (!current.status().ok()) return current.status();
  const CaptureModeGuard capture_guard(*opening.opened->runtime);
  auto created = NcclCommunicator::Create(opening.library, exchange, std::move(group));
  if (!created) return created.error();
  opening.communicator = std::move(*created);
  return Status::Ok();
}

// The other ranks wait for this one inside NCCL, and only the abort of the set releases them.
Status DeviceLane::ReportFailedStart(const Status& error) const {
  const Status abort_reason = options_.abort_reason ? options_.abort_reason() : Status::Ok();
  if (!abort_reason.ok()) return abort_reason;
  const Status failure =
      Error(StatusCode::kResource, "{}. HORA_GPU_BACKEND=staged avoids NCCL, but is slower",
            error.message());
  Log(LogLevel::kError, options_.global_ranks.Of(options_.rank), failure.message());
  return failure;
}

void DeviceLane::LogSelection(const Opening& opening) const {
  const int rank = options_.global_ranks.Of(options_.rank);
  const GpuBackendSelection& selection = opening.selection;
  if (selection.backend == GpuBackend::kNccl && options_.layout.hosts() > 1) {
    LogNcclBetweenHosts(rank, {.staging_may_be_faster = selection.nccl_uses_tcp});
  }
  if (options_.rank != 0) return;
  const std::string nccl = opening.library == nullptr ? "" : opening.library->description();
  Log(selection.is_fallback ? LogLevel::kWarning : LogLevel::kInfo, rank,
      fmt::format("GPU tensors of {} use {}", options_.name, selection.Describe(nccl)));
}

std::string DeviceLane::description() const {
  const std::shared_ptr<Opened> opened = this->opened();
  return opened == nullptr ? "" : opened->description;
}

Result<std::vector<std::string>> DeviceLane::Exchange(std::string_view local) {
  static_assert(GpuCapabilities::kBytes >= kMaxUniqueIdMessageBytes);
  return AllgatherStringsOnLane(host_, options_.rank, options_.layout.size(), local,
                                GpuCapabilities::kBytes);
}

Device DeviceLane::device() const {
  return {.type = DeviceType::kCuda, .index = static_cast<std::int16_t>(opened_->index)};
}

DeviceStream DeviceLane::stream() const {
  hora::Check(opened_ != nullptr, "a lane is used between Open and Close");
  return opened_->stream.get();
}

Status DeviceLane::StartAfter(const EventPool::Lease& ready) {
  if (opened_ == nullptr) return ClosedError();
  if (ready == nullptr) return Status::Ok();
  return opened_->runtime->Wait(stream(), *ready);
}

std::shared_ptr<void> DeviceLane::ReserveLaunch() const {
  const MutexLock lock(mutex_);
  if (opened_ == nullptr || launch_lock_ == nullptr || device_->communicators() > 1) return nullptr;
  return launch_group_.size == 1 ? nullptr : launch_lock_->Reserve(launch_group_.priority);
}

Result<DeviceLane::LaunchGuard> DeviceLane::LockLaunchesFor(const OpParams& params,
                                                            bool is_reserved) {
  if (&BackendFor(params) == opened_->staged.get()) return nullptr;
  return LockLaunches(*opened_, is_reserved, launch_group_, host_);
}

Result<DeviceLane::LaunchGuard> DeviceLane::LockLaunches(Opened& opened, bool is_reserved,
                                                         const LaunchGroup& group,
                                                         CollectiveBackend& ranks) {
  if (group.size == 1) return nullptr;  // its operations wait for no other GPU
  Status status;
  if (is_reserved) {
    const LaunchLock::State state = launch_lock_->Acquire(group.priority, Now());
    hora::Check(state == LaunchLock::State::kAvailable, "a reserved launch lock is available");
  } else {
    status = AcquireOnAllRanks(*launch_lock_, *opened.runtime, ranks, group);
  }
  if (!status.ok()) return Fail(std::move(status));
  LaunchGuard guard(launch_lock_.get(), [this, stream = opened.stream.get()](LaunchLock* lock) {
    lock->Release(device_->Mark(stream).value_or(nullptr));  // a failed device runs nothing
  });
  status = launch_lock_->OrderAfterLastLaunch(*opened.runtime, opened.stream.get());
  if (!status.ok()) return Fail(std::move(status));
  return guard;
}

CollectiveBackend& DeviceLane::BackendFor(const OpParams& params) {
  // Codecs run on the CPU. The hierarchical backend uses host memory, but plain NCCL does not.
  const Compression& compression = params.compression;
  const bool is_compressed =
      compression.is_on() && (compression.inside_hosts || options_.layout.hosts() > 1);
  if (is_compressed && opened_->direct.get() == opened_->nccl) return *opened_->staged;
  if (opened_->direct != nullptr && opened_->direct->Supports(params)) return *opened_->direct;
  return *opened_->staged;
}

// Within a host, or through a plugin, the inner calls block, so no two operations could overlap.
DevicePipeline* DeviceLane::PipelineFor(const CollectiveCall& call) {
  if (host_.pipeline() == nullptr) return nullptr;
  const CollectiveBackend& backend = BackendFor(call.params);
  DevicePipeline* pipeline = opened_->columns.get();
  if (&backend == opened_->staged.get()) pipeline = opened_->staged.get();
  return pipeline != nullptr && pipeline->CanStart(call) ? pipeline : nullptr;
}

// NCCL's algorithms combine the ranks in an order that depends on the size of the call and on the
// element's offset. The order of two operands does not matter.
bool DeviceLane::RoundsByPosition(const OpParams& params) {
  const bool reduces = TraitsOf(params.kind).reduces;
  const bool selects = params.reduce_op == ReduceOp::kMin || params.reduce_op == ReduceOp::kMax;
  return reduces && !selects && IsFloatingPoint(ComponentOf(params.dtype)) &&
         options_.layout.size() > 2 && !params.is_adasum() &&
         &BackendFor(params) != opened_->staged.get();
}

// Events of one stream complete in order. A query runs without the mutex; see RecordAbort.
Status DeviceLane::DropDone(Opened& opened) {
  MutexLock lock(opened.mutex);
  while (!opened.marks.empty()) {
    const EventPool::Lease oldest = opened.marks.front().mark.event;
    lock.unlock();
    const Result<bool> done = opened.runtime->IsDone(*oldest);
    lock.lock();
    if (!done) return done.error();
    if (!*done) break;
    // Another thread may have removed the event meanwhile.
    if (opened.marks.empty() || opened.marks.front().mark.event != oldest) continue;
    opened.marks.pop_front();
    if (!opened.marks.empty()) opened.marks.front().since = Now();
  }
  marked_.store(opened.marks.size());
  return Status::Ok();
}

Result<DeviceLane::Marked> DeviceLane::Mark() {
  if (opened_ == nullptr) return Fail(ClosedError());
  Result<EventPool::Lease> event = device_->Mark(stream());
  if (!event) return Fail(std::move(event.error()));
  Opened& opened = *opened_;
  const Marked mark{std::move(*event), opened.nccl != nullptr && !device_->CanReportLostResults()};
  const Status queried = DropDone(opened);
  const MutexLock lock(opened.mutex);
  if (opened.nccl != nullptr && !opened.nccl_failure.ok()) return Fail(opened.nccl_failure);
  if (!queried.ok()) return Fail(queried);
  opened.marks.push_back({mark, Now()});
  marked_.store(opened.marks.size());
  return mark;
}

// An abort also completes the event, so NCCL is checked after the event.
Result<bool> DeviceLane::AwaitResult(const EventPool::Lease& event, TimePoint deadline) {
  Status status = opened_->runtime->Await(*event, deadline);
  const bool is_done = status.ok();
  if (is_done || status.code() == StatusCode::kTimeout) status = Check();
  if (status.ok() && is_done) status = opened_->nccl->Check();
  if (!status.ok()) return Fail(std::move(status));
  return is_done;
}

// If recording the event fails, the device has failed and has no work to wait for.
EventPool::Lease DeviceLane::MarkPending() {
  if (opened_ == nullptr) return nullptr;
  return device_->Mark(stream()).value_or(nullptr);
}

Result<std::span<std::byte>> DeviceLane::Scratch(std::size_t bytes) {
  Result<std::span<std::byte>> memory = opened_->scratch.Reserve(bytes, [this] {
    return DrainStream(*opened_->runtime, opened_->index, stream(), options_.timeout,
                       [this] { return Check(); });
  });
  if (memory) return memory;
  return Fail(Error(memory.error(), "rank {}: {}", options_.global_ranks.Of(options_.rank),
                    memory.error().message()));
}

Result<std::shared_ptr<std::byte>> DeviceLane::AllocateResult(std::size_t bytes) {
  if (opened_ == nullptr) return Fail(ClosedError());
  return device_->AllocateResult(bytes, stream());
}

std::shared_ptr<DeviceLane::Opened> DeviceLane::opened() const {
  const MutexLock lock(mutex_);
  return opened_;
}

// Makes no CUDA call. Even a query can block while another thread waits inside the driver for the
// kernel that only the abort ends, so all events that were pending at the last poll count as lost.
// The mutex makes a second aborting thread wait until the loss is reported.
void DeviceLane::RecordAbort(Opened& opened, const Status& cause) {
  const MutexLock lock(opened.mutex);
  if (!opened.nccl_failure.ok()) return;
  opened.nccl_failure = cause;
  if (cause.code() == StatusCode::kStalled && !opened.marks.empty()) {
    opened.timeout = Stall{.waited = Now() - opened.marks.front().since, .has_timed_out = true};
  }
  const auto is_withheld = [](const Opened::Pending& each) { return each.mark.needs_confirmation; };
  if (std::ranges::all_of(opened.marks, is_withheld)) return;
  const Status lost =
      Error(cause,
            "{}. The GPU had not confirmed operations that had already returned, so their results "
            "and all values computed from them may be invalid",
            cause.message());
  Log(LogLevel::kWarning, options_.global_ranks.Of(options_.rank), lost.message());
  device_->ReportLostResults(lost);
}

bool DeviceLane::DetectStall(Duration limit) {
  const std::shared_ptr<Opened> opened = this->opened();
  if (opened == nullptr || opened->nccl == nullptr || launch_group_.size == 1) return false;
  const MutexLock lock(opened->mutex);
  if (opened->marks.empty()) return false;
  Opened::Pending& oldest = opened->marks.front();
  return Now() - oldest.since >= limit && !std::exchange(oldest.is_stalled, true);
}

std::optional<DeviceLane::Stall> DeviceLane::stall() const {
  const std::shared_ptr<Opened> opened = this->opened();
  if (opened == nullptr) return std::nullopt;
  const MutexLock lock(opened->mutex);
  if (!opened->nccl_failure.ok()) return opened->timeout;
  if (opened->marks.empty() || !opened->marks.front().is_stalled) return std::nullopt;
  return Stall{.waited = Now() - opened->marks.front().since};
}

void DeviceLane::AwaitLastMark(TimePoint deadline) const {
  const std::shared_ptr<Opened> opened = this->opened();
  if (opened == nullptr) return;
  MutexLock lock(opened->mutex);
  if (opened->marks.empty()) return;
  const EventPool::Lease last = opened->marks.back().mark.event;
  lock.unlock();
  static_cast<void>(opened->runtime->Await(*last, deadline));  // Check reports a failure
}

Status DeviceLane::Check() {
  const std::shared_ptr<Opened> opened = this->opened();
  if (opened == nullptr) return Status::Ok();
  Status status = DropDone(*opened);
  std::optional<TimePoint> since;  // nullopt if no event is pending
  {
    const MutexLock lock(opened->mutex);
    if (status.ok() && !is_busy()) return status;
    if (status.ok() && !opened->marks.empty()) since = opened->marks.front().since;
  }
  if (status.ok() && opened->nccl != nullptr) status = opened->nccl->Check();
  if (status.ok() && options_.abort_reason) status = options_.abort_reason();
  if (status.ok() && since && Now() - *since > options_.timeout) {
    status = Error(
        StatusCode::kStalled,
        "the GPU timed out on an operation of {} after {:.3g} s (seen by rank {} on cuda:{}). "
        "A rank has stopped, or an earlier kernel hangs on one of the GPUs",
        options_.name, Seconds(options_.timeout), options_.global_ranks.Of(options_.rank),
        opened->index);
  }
  if (!status.ok()) Abort(status);
  return status;
}

void DeviceLane::FinalizeNccl() {
  const std::shared_ptr<Opened> opened = this->opened();
  if (opened != nullptr && opened->nccl != nullptr) opened->nccl->BeginShutdown();
  has_active_nccl_.store(false);
}

void DeviceLane::Abort(const Status& cause) {
  const std::shared_ptr<Opened> opened = this->opened();
  if (opened != nullptr && opened->nccl != nullptr) opened->nccl->Abort(cause);
}

}  // namespace hora
