#include "hora/engine/lanes/executor.h"

#include <algorithm>
#include <functional>
#include <numeric>
#include <utility>

#include "hora/base/check.h"
#include "hora/base/format.h"
#include "hora/base/int_math.h"
#include "hora/collectives/adasum.h"
#include "hora/collectives/call_pipeline.h"
#include "hora/engine/lanes/alltoall_splits.h"
#include "hora/engine/lanes/output_parts.h"
#include "hora/negotiation/error_format.h"

namespace hora {
namespace {

constexpr std::size_t kScratchAlignment = 64;

TensorView ViewOf(const OpParams& params, std::size_t tensor) {
  return {.data = nullptr,
          .dtype = params.dtype_of(tensor),
          .device = params.device,
          .shape = params.shape_of(tensor)};
}

std::size_t AlignedBytes(const TensorView& view) {
  return RoundUp(view.nbytes(), kScratchAlignment);
}

// Returns each rank's number of rows for one tensor of an allgather.
std::vector<std::int64_t> RowsByRank(const Response& response, std::size_t tensor) {
  const std::size_t tensors = response.params.tensor_count();
  std::vector<std::int64_t> rows;
  rows.reserve(response.first_dims.size() / tensors);
  for (std::size_t i = tensor; i < response.first_dims.size(); i += tensors) {
    rows.push_back(response.first_dims[i]);
  }
  return rows;
}

// Returns true if the result can be written directly to the caller's output. The input must not
// overlap it, except that an allgather's input may be this rank's slice, at byte offset `own`.
bool CanWriteToOutput(const MemberBuffers& given, const TensorView& result, OpKind kind,
                      std::size_t own) {
  const TensorView& input = given.input;
  const TensorView& output = given.output;
  if (output.data == nullptr || output.device.type != DeviceType::kCpu ||
      output.dtype != result.dtype || output.nbytes() != result.nbytes()) {
    return false;
  }
  const std::less_equal<> precedes;
  return precedes(input.data + input.nbytes(), output.data) ||
         precedes(output.data + output.nbytes(), input.data) ||
         (kind == OpKind::kAllgather && input.data == output.data + own);
}

Footprint FootprintOfCall(CollectiveCall& call) {
  std::vector<Footprint::Range> ranges;
  for (const bool is_written : {false, true}) {
    for (ByteStream& stream : is_written ? call.outputs : call.inputs) {
      stream.ForEachSegment(0, stream.size(), [&](std::span<std::byte> segment) {
        ranges.push_back(Footprint::Range::Of(segment, is_written));
      });
    }
  }
  return Footprint(std::move(ranges));
}

}  // namespace

Executor::Executor(ExecutorOptions options, std::unique_ptr<CollectiveBackend> backend,
                   std::unique_ptr<DeviceLane> device, TensorQueue& queue, Observer& observer)
    : options_(std::move(options)),
      backend_(std::move(backend)),
      queue_(queue),
      observer_(observer),
      device_(std::move(device)) {
  Retune(options_.tuning);
}

void Executor::Retune(const Tuning& tuning) {
  options_.tuning = tuning;
  backend_->Retune(tuning);
}

void Executor::EnableSymmetricMemory(std::shared_ptr<const SymmetricHeap> heap) {
  in_place_planner_.emplace(std::move(heap));
}

Status Executor::Execute(std::span<ReadyOp> agreed) {
  Begin(agreed);
  const auto threshold = static_cast<std::size_t>(options_.tuning.fusion_threshold_bytes);
  for (const Batch& batch : PlanFusion(agreed_, options_.size, threshold)) {
    if (Status status = ExecuteBatch(batch); !status.ok()) return status;
  }
  return Status::Ok();
}

void Executor::CloseDevice() {
  device_pipeline_ = nullptr;
  if (device_ == nullptr || device_->Close()) return;
  // The device may also still write to outputs that were never returned.
  LeakUntilExit(std::make_shared<std::vector<InFlight>>(std::exchange(in_flight_, {})));
  LeakUntilExit(std::make_shared<std::deque<Launched>>(std::exchange(unfinished_, {})));
}

void Executor::Begin(std::span<ReadyOp> agreed) {
  agreed_.clear();
  in_flight_.clear();
  bool absent = false;
  for (auto& [shared, entry] : agreed) {
    const SharedResponse& response = agreed_.emplace_back(std::move(shared));
    InFlight& in_flight = in_flight_.emplace_back();
    if (!response->error.ok()) {
      Reject(entry, response->error);
    } else if (!response->absent.Contains(options_.rank)) {
      Check(entry != nullptr, "an agreed operation is pending on every rank");
      in_flight.entry = entry;
      in_flight.open_tensors = response->params.tensor_count();
    } else {
      absent = true;
    }
  }
  if (!absent) scratch_ = {};
}

Status Executor::ExecuteBatch(const Batch& batch) {
  mark_ = {};
  if (IsOnDevice(batch.params)) return ExecuteOnDevice(batch);
  if (device_pipeline_ != nullptr || !MayOverlap(batch)) {
    if (Status status = CompleteStarted(); !status.ok()) return status;
  }
  device_pipeline_ = nullptr;
  return RunBatch(batch);
}

Status Executor::ExecuteOnDevice(const Batch& batch) {
  // Opening the lane uses the backend for host memory.
  Status status = device_pipeline_ != nullptr ? Status::Ok() : CompleteStarted();
  if (status.ok()) status = OpenDevice(batch);
  if (!status.ok() || !device_->unusable_reason().ok()) return status;
  const LaunchNeeds needs = NeedsOf(batch);
  // Timing determines which responses share a batch, and so would change the rounding.
  std::vector<Batch> responses;
  if (needs.fixed_rounding && device_->RoundsByPosition(batch.params)) {
    responses = SplitByResponse(batch, agreed_, options_.size);
  }
  const auto parts = responses.empty() ? std::span(&batch, 1) : std::span<const Batch>(responses);
  if (DevicePipeline* const pipeline = DevicePipelineFor(parts); pipeline != device_pipeline_) {
    if (status = CompleteStarted(); !status.ok()) return status;
    device_pipeline_ = pipeline;
  }
  Result<DeviceLane::LaunchGuard> launch_guard;
  if (device_pipeline_ == nullptr) {
    for (const EventPool::Lease& ready : ReadyEventsOf(batch)) {
      if (status = device_->StartAfter(ready); !status.ok()) return status;
    }
    launch_guard = device_->LockLaunchesFor(batch.params, /*is_reserved=*/!needs.order);
    if (!launch_guard) return launch_guard.error();
  }
  for (const Batch& part : parts) {
    if (status = RunBatch(part); !status.ok()) return status;
  }
  return Status::Ok();
}

// Returns null unless a pipeline takes all parts of a batch.
DevicePipeline* Executor::DevicePipelineFor(std::span<const Batch> parts) const {
  DevicePipeline* pipeline = nullptr;
  for (const Batch& part : parts) {
    if (!MayOverlap(part)) return nullptr;
    pipeline = device_->PipelineFor(
        {.params = part.params, .size = options_.size, .bytes_per_rank = part.bytes_per_rank});
    if (pipeline == nullptr) break;
  }
  return pipeline;
}

std::vector<EventPool::Lease> Executor::ReadyEventsOf(const Batch& batch) const {
  std::vector<EventPool::Lease> events;
  for (const Batch::Member& member : batch.members) {
    const TensorEntry* const entry = in_flight_[member.response].entry;
    if (entry == nullptr || entry->ready == nullptr) continue;
    if (events.empty() || events.back() != entry->ready) events.push_back(entry->ready);
  }
  return events;
}

Status Executor::RunBatch(const Batch& batch) {
  Status status;
  switch (batch.params.kind) {
    case OpKind::kAllreduce:
    case OpKind::kAllgather:
    case OpKind::kBroadcast:
    case OpKind::kReducescatter:
      status = RunFused(batch);
      break;
    case OpKind::kAlltoall:
      status = Alltoall(batch, *agreed_[batch.members.front().response]);
      break;
    case OpKind::kBarrier:
    case OpKind::kJoin:
      break;  // negotiation has already synchronized all ranks
  }
  if (status.ok()) BatchDone(batch);
  return status;
}

LaunchNeeds Executor::NeedsOf(const Batch& batch) const {
  // A rank that has joined holds no reservation.
  LaunchNeeds needs{.order = !agreed_[batch.members.front().response]->absent.empty()};
  for (const Batch::Member& member : batch.members) needs.Add(agreed_[member.response]->needs);
  return needs;
}

Status Executor::RunFused(const Batch& batch) {
  const Response& first = *agreed_[batch.members.front().response];
  buffers_.clear();
  const bool is_absent = first.absent.Contains(options_.rank);
  Status status = is_absent ? MakeScratch(batch) : FindBuffers(batch);
  if (!status.ok()) return status;
  CollectiveCall call{.params = batch.params,
                      .size = options_.size,
                      .bytes_per_rank = batch.bytes_per_rank,
                      .inputs = InputStreams(batch, agreed_, buffers_, options_.size),
                      .outputs = OutputStreams(batch, agreed_, buffers_, options_.size),
                      .absent = first.absent,
                      .divisor = DivisorOf(first),
                      .fused = batch.members.size() > 1};
  if (!is_absent) call.residuals = ResidualsOf(batch);
  const bool is_gpu_allreduce = batch.params.kind == OpKind::kAllreduce && IsOnDevice(batch.params);
  if (is_gpu_allreduce) {
    // A tensor that is grouped only with empty ones, as a weighted gradient is, needs no packing.
    const auto has_data = [](const MemberBuffers& each) { return each.input.nbytes() != 0; };
    call.fused = std::ranges::count_if(buffers_, has_data) > 1;
  }
  const bool is_packed = call.fused && is_gpu_allreduce;
  if (is_packed || batch.params.is_adasum() || batch.params.compression.is_on()) {
    for (const MemberBuffers& each : buffers_) call.tensor_bytes.push_back(each.input.nbytes());
  }
  if (!batch.params.is_adasum() && in_place_planner_ && ShouldPlanInPlace(call)) {
    call.in_place = &in_place_planner_->Plan(buffers_);
  }
  return Run(call, batch);
}

ByteStream Executor::ResidualsOf(const Batch& batch) const {
  const Compression& compression = batch.params.compression;
  const bool compresses = options_.size > 1 && (options_.over_network || compression.inside_hosts);
  if (!compression.feedback || !compresses || options_.residuals == nullptr) return {};
  std::vector<std::span<std::byte>> residuals;
  for (const Batch::Member& member : batch.members) {
    const Response& response = *agreed_[member.response];
    const auto elements = response.params.shape_of(member.tensor).num_elements();
    residuals.push_back(std::as_writable_bytes(
        options_.residuals->Of(response.name, member.tensor, static_cast<std::size_t>(elements))));
  }
  return ByteStream(std::move(residuals));
}

// All ranks must get the same answer, because they synchronize to compare their in-place plans.
bool Executor::ShouldPlanInPlace(const CollectiveCall& call) const {
  return call.params.kind == OpKind::kAllreduce && !IsOnDevice(call.params) &&
         call.absent.empty() && call.bytes_per_rank[0] > options_.tuning.small_allreduce_bytes;
}

// If the set cannot use GPU tensors, rejects this batch on all ranks, and returns OK.
Status Executor::OpenDevice(const Batch& batch) {
  Check(device_ != nullptr, "GPU operations run on the lane that has a device");
  if (Status status = device_->Open(); !status.ok()) return status;
  if (device_->unusable_reason().ok()) return Status::Ok();
  for (const Batch::Member& member : batch.members) {
    Reject(std::exchange(in_flight_[member.response].entry, nullptr), device_->unusable_reason());
  }
  return Status::Ok();
}

Status Executor::FindBuffers(const Batch& batch) {
  for (const Batch::Member& member : batch.members) {
    const TensorEntry& entry = *in_flight_[member.response].entry;
    if (member.tensor == 0) {
      buffers_.push_back({entry.input, entry.output, entry.input_parts});
    } else {
      const TensorPair& pair = entry.rest[member.tensor - 1];
      buffers_.push_back({pair.input, pair.output});
    }
    if (TraitsOf(batch.params.kind).rows != OpTraits::Rows::kPerTensor) continue;
    const Response& response = *agreed_[member.response];
    if (FitsOutputParts(in_flight_[member.response], response.first_dims)) {
      buffers_.back().parts = entry.output_parts;
      continue;
    }
    Result<std::shared_ptr<Gathered>> gathered = AllocateOutput(
        response.params, member.tensor, RowsByRank(response, member.tensor), buffers_.back());
    if (!gathered) return gathered.error();
    auto& results = in_flight_[member.response].gathered;
    results.resize(response.params.tensor_count());
    results[member.tensor] = std::move(*gathered);
  }
  return Status::Ok();
}

// Returns true if the entry has output parts and their sizes match the `rows` that the ranks send.
// After a size error this rank still receives the data, into a buffer, because the other ranks may
// succeed.
bool Executor::FitsOutputParts(InFlight& in_flight, std::span<const std::int64_t> rows) {
  const TensorEntry& entry = *in_flight.entry;
  if (entry.output_parts.empty()) return false;
  const OpParams& params = entry.request.params;
  const auto row =
      static_cast<std::uint64_t>(params.shape.elements_per_row()) * SizeOf(params.dtype);
  sent_bytes_.clear();
  for (const std::int64_t count : rows)
    sent_bytes_.push_back(static_cast<std::uint64_t>(count) * row);
  in_flight.status = CheckOutputParts(entry, sent_bytes_, options_.global_ranks);
  return in_flight.status.ok();
}

// Points `buffers.output` at memory for `rows` rows from each rank.
Result<std::shared_ptr<Gathered>> Executor::AllocateOutput(const OpParams& params,
                                                           std::size_t tensor,
                                                           std::vector<std::int64_t> rows,
                                                           MemberBuffers& buffers) {
  const MemberBuffers given = buffers;
  TensorView& view = buffers.output = ViewOf(params, tensor);
  view.shape = view.shape.WithFirstDim(std::reduce(rows.begin(), rows.begin() + options_.rank));
  const std::size_t own = view.nbytes();
  view.shape = view.shape.WithFirstDim(std::reduce(rows.begin(), rows.end()));
  if (CanWriteToOutput(given, view, params.kind, own)) {
    view.data = given.output.data;
    return std::make_shared<Gathered>(std::move(rows), 0, nullptr);
  }
  std::shared_ptr<Gathered> gathered;
  if (view.device.type == DeviceType::kCpu) {
    gathered = std::make_shared<Gathered>(std::move(rows), view.nbytes(), options_.result_memory);
  } else {
    Result<std::shared_ptr<std::byte>> memory = device_->AllocateResult(view.nbytes());
    if (!memory) return Fail(std::move(memory.error()));
    gathered = std::make_shared<Gathered>(std::move(rows), view.nbytes(), device_->device(),
                                          std::move(*memory));
  }
  view.data = gathered->bytes().data();
  return gathered;
}

// A joined rank takes part in the collective with scratch memory whose result is discarded.
Status Executor::MakeScratch(const Batch& batch) {
  std::size_t needed = 0;
  for (const Batch::Member& member : batch.members) {
    const TensorView view = ViewOf(agreed_[member.response]->params, member.tensor);
    buffers_.push_back({view, view});
    needed += AlignedBytes(view);
  }
  const bool is_on_host = batch.params.device.type == DeviceType::kCpu;
  if (is_on_host && needed > scratch_.size()) scratch_.resize(needed);
  const auto memory = is_on_host ? std::span(scratch_) : device_->Scratch(needed);
  if (!memory) return memory.error();
  std::byte* next = memory->data();
  for (MemberBuffers& each : buffers_) {
    each.input.data = each.output.data = next;
    next += AlignedBytes(each.input);
  }
  return Status::Ok();
}

Status Executor::Alltoall(const Batch& batch, const Response& response) {
  InFlight& in_flight = in_flight_[batch.members.front().response];
  TensorEntry& entry = *in_flight.entry;
  const TensorView& input = entry.input;
  const std::uint64_t row_bytes =
      static_cast<std::uint64_t>(input.shape.elements_per_row()) * SizeOf(input.dtype);
  const bool needs_table = IsOnDevice(batch.params) || backend_->NeedsAlltoallTable();
  Result<AlltoallSizes> sizes =
      !response.first_dims.empty() ? SizesOfEqualSplits(response.first_dims, row_bytes, needs_table)
      : needs_table ? ExchangeSplitTable(*backend_, entry.splits, options_.rank, row_bytes)
                    : ExchangeOwnSplits(*backend_, entry.splits, row_bytes);
  if (!sizes) return sizes.error();
  if (!sizes->rejection.ok()) {
    Reject(std::exchange(in_flight.entry, nullptr), sizes->rejection);
    return Status::Ok();
  }

  CollectiveCall call{.params = batch.params,
                      .size = options_.size,
                      .bytes_per_rank = std::move(sizes->table),
                      .inputs = entry.input_parts.empty() ? SplitByRows(input, entry.splits)
                                                          : StreamPerBuffer(entry.input_parts)};
  const std::vector<std::int64_t>& received = sizes->received_rows;
  if (FitsOutputParts(in_flight, received)) {
    call.outputs = StreamPerBuffer(entry.output_parts);
    return Run(call, batch);
  }
  MemberBuffers buffers{input, entry.output};
  Result<std::shared_ptr<Gathered>> gathered =
      AllocateOutput(response.params, 0, received, buffers);
  if (!gathered) return gathered.error();
  in_flight.gathered.push_back(std::move(*gathered));
  call.outputs = SplitByRows(buffers.output, received);
  return Run(call, batch);
}

OpLabel Executor::LabelOf(const Response& first) const {
  return {options_.process_set, first.params.kind, first.name, options_.bulk};
}

// An alltoall and Adasum make blocking calls of their own. A rank that has joined
// uses the same scratch memory for all batches.
bool Executor::MayOverlap(const Batch& batch) const {
  const OpParams& params = batch.params;
  return options_.bulk && backend_->pipeline() != nullptr && params.kind != OpKind::kAlltoall &&
         !params.is_adasum() && agreed_[batch.members.front().response]->absent.empty();
}

bool Executor::HasRoomFor(const Footprint& footprint) const {
  std::uint64_t bytes = 0;
  for (const Started& each : started_) {
    if (each.footprint.ConflictsWith(footprint)) return false;
    bytes += each.bytes;
  }
  return started_.size() < 2 || (started_.size() < kMaxStartedBatches && bytes < kMaxStartedBytes);
}

// Advances the started batches at least once, so that their data leaves before a codec encodes the
// next batch. Ranks may wait for different batches, because no batch depends on a later one.
Status Executor::MakeRoomFor(const Footprint& footprint) {
  for (bool has_room = false; !has_room && has_started_batches();) {
    has_room = HasRoomFor(footprint);
    if (Status status = CompleteOldest([has_room] { return has_room; }); !status.ok())
      return status;
  }
  return Status::Ok();
}

Status Executor::CompleteStarted() {
  while (has_started_batches()) {
    if (Status status = CompleteOldest([] { return false; }); !status.ok()) return status;
  }
  return Status::Ok();
}

Status Executor::CompleteOldest(const std::function<bool()>& should_return) {
  const Result<bool> is_finished =
      device_pipeline_ != nullptr
          ? device_pipeline_->AwaitOldest(should_return)
          : backend_->pipeline()->AwaitOldest(should_return, Duration::max());
  if (!is_finished) return is_finished.error();
  if (!*is_finished) return Status::Ok();
  const Result<DeviceLane::Marked> mark =
      device_pipeline_ != nullptr ? device_->Mark() : DeviceLane::Marked();
  if (!mark) return mark.error();
  Started oldest = std::move(started_.front());
  started_.pop_front();
  observer_.OnBatchEnd(LabelOf(*oldest.first), Status::Ok());
  Finish(oldest.launched, *mark);
  return Status::Ok();
}

void Executor::CancelStarted(const Status& cause) {
  if (device_pipeline_ != nullptr) std::exchange(device_pipeline_, nullptr)->Cancel();
  if (CallPipeline* const pipeline = backend_->pipeline()) pipeline->Cancel();
  for (const Started& each : started_) observer_.OnBatchEnd(LabelOf(*each.first), cause);
  started_.clear();
}

// On success, the batch is either the last of started_, or it has finished and started_ is empty.
Status Executor::Run(CollectiveCall& call, const Batch& batch) {
  const SharedResponse& first = agreed_[batch.members.front().response];
  const OpLabel label = LabelOf(*first);
  std::uint64_t bytes = 0;
  for (const ByteStream& input : call.inputs) bytes += input.size();
  moved_bytes_ += bytes;
  if (IsOnDevice(batch.params) ? device_pipeline_ != nullptr : MayOverlap(batch)) {
    Footprint footprint = FootprintOfCall(call);
    if (Status status = MakeRoomFor(footprint); !status.ok()) return status;
    const Result<bool> has_started = TryStart(call, batch);
    if (!has_started) return has_started.error();
    if (*has_started) {
      started_.push_back({.first = first, .bytes = bytes, .footprint = std::move(footprint)});
      observer_.OnBatchBegin(label, batch.members.size(), bytes);
      return Status::Ok();
    }
    if (Status status = CompleteStarted(); !status.ok()) return status;
  }
  observer_.OnBatchBegin(label, batch.members.size(), bytes);
  const Status status = Dispatch(call);
  if (call.in_place != nullptr && call.in_place->done) {
    observer_.OnInPlace(label, call.in_place->bytes);
  }
  observer_.OnBatchEnd(label, status);
  return status;
}

Result<bool> Executor::TryStart(CollectiveCall& call, const Batch& batch) {
  if (device_pipeline_ == nullptr) return backend_->TryStart(call);
  call.stream = device_->stream();
  Status status = device_pipeline_->Start(
      std::move(call), {.ready = ReadyEventsOf(batch), .is_reserved = !NeedsOf(batch).order});
  if (!status.ok()) return Fail(std::move(status));
  return true;
}

Status Executor::Dispatch(CollectiveCall& call) {
  if (!IsOnDevice(call.params)) {
    return call.params.is_adasum() ? RunAdasum(*backend_, options_.rank, call)
                                   : backend_->Execute(call);
  }
  call.stream = device_->stream();
  if (Status status = device_->BackendFor(call.params).Execute(call); !status.ok()) return status;
  Result<DeviceLane::Marked> mark = device_->Mark();
  if (!mark) return mark.error();
  mark_ = std::move(*mark);
  return Status::Ok();
}

void Executor::BatchDone(const Batch& batch) {
  done_.operations.clear();
  for (const Batch::Member& member : batch.members) {
    InFlight& in_flight = in_flight_[member.response];
    if (in_flight.entry == nullptr || --in_flight.open_tensors != 0) continue;
    done_.operations.push_back(std::exchange(in_flight, {}));
  }
  const bool is_join = batch.params.kind == OpKind::kJoin;
  done_.last_joined = is_join ? options_.global_ranks.Of(batch.params.root_rank) : -1;
  if (has_started_batches()) {
    started_.back().launched = std::exchange(done_, {});
  } else {
    Finish(done_, mark_);
  }
}

// `mark` follows the operations on the GPU, and is empty for host memory.
void Executor::Finish(Launched& launched, const DeviceLane::Marked& mark) {
  for (const InFlight& each : launched.operations) each.entry->handle->set_reservation(nullptr);
  launched.mark = mark.event;
  if (mark.needs_confirmation) return unfinished_.push_back(std::exchange(launched, {}));
  Complete(launched);
}

Status Executor::CompleteFinished(TimePoint deadline) {
  for (; awaits_device(); unfinished_.pop_front(), deadline = {}) {
    const Result<bool> is_done = device_->AwaitResult(unfinished_.front().mark, deadline);
    if (!is_done) return is_done.error();
    if (!*is_done) break;
    Complete(unfinished_.front());
  }
  return Status::Ok();
}

// Releases the names first, so that a waiter can reuse a name as soon as its handle is done.
void Executor::Complete(Launched& launched) {
  entries_.clear();
  for (const InFlight& each : launched.operations) {
    entries_.push_back(each.entry);
    const Request& request = each.entry->request;
    observer_.OnComplete({options_.process_set, request.params.kind, request.name}, each.status);
  }
  queue_.Remove(entries_, handles_);
  for (std::size_t i = 0; i < handles_.size(); ++i) {
    InFlight& each = launched.operations[i];
    handles_[i]->Complete(std::move(each.status), {.gathered = std::move(each.gathered),
                                                   .last_joined = launched.last_joined,
                                                   .on_device = launched.mark});
  }
  handles_.clear();
}

void Executor::Reject(TensorEntry* entry, const Status& error) {
  if (entry == nullptr) return;  // this rank never submitted the operation
  const OpKind kind = entry->request.params.kind;
  const std::shared_ptr<Handle> handle = queue_.Remove(entry);
  const Status status = InProcessSet(options_.process_set, error);
  observer_.OnComplete({options_.process_set, kind, handle->name()}, status);
  handle->Complete(status);
}

int Executor::DivisorOf(const Response& response) const {
  if (options_.join_divides_by_size || response.absent.empty()) return options_.size;
  return options_.size - response.absent.count();
}

}  // namespace hora
