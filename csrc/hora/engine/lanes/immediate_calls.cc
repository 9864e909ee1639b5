#include "hora/engine/lanes/immediate_calls.h"

#include <algorithm>
#include <span>

#include "hora/engine/lanes/call_signature.h"
#include "hora/engine/lanes/validate_submission.h"
#include "hora/kernels/reduce/reduce.h"
#include "hora/shm/core_spreading.h"

namespace hora {
namespace {

// After a longer wait, the time of a negotiation is negligible.
constexpr Duration kLateRankDelay = std::chrono::milliseconds(5);

bool AllPartsHave(const std::vector<std::span<std::byte>>& parts, std::size_t bytes) {
  return std::ranges::all_of(parts, [bytes](auto part) { return part.size() == bytes; });
}

// A broadcast runs in place, and an allgather's input may be its own output part.
void CopyUnlessSame(const std::byte* from, std::span<std::byte> to) {
  if (from != to.data()) std::copy_n(from, to.size(), to.data());
}

}  // namespace

ImmediateCalls::ImmediateCalls(const ProcessSetOptions& options, const WaitPolicy& wait,
                               GroupAccount& account)
    : options_(options),
      account_(account),
      rank_(static_cast<std::size_t>(options.rank)),
      size_(static_cast<std::size_t>(options.layout.size())),
      spreads_across_cores_(wait.spins > 0),
      exchange_(options.board, options.rank, wait),
      sources_(size_) {}

// Returns nullopt unless all ranks send blocks of one size, which the signature can then include.
std::optional<ImmediateCalls::Blocks> ImmediateCalls::BlocksOf(const TensorEntry& entry) const {
  const OpKind kind = entry.request.params.kind;
  if (kind == OpKind::kBarrier) return Blocks();
  const std::size_t bytes = entry.input.nbytes();
  switch (kind) {
    case OpKind::kAllreduce:
      // Every rank reads all inputs. Beyond this limit, it is faster to divide the sum.
      if (bytes * (size_ - 1) > CallExchange::kMaxPayloadBytes) break;
      return Blocks{bytes};
    case OpKind::kBroadcast:
      return Blocks{bytes};
    case OpKind::kAllgather:
      if (entry.output_parts.empty() || !AllPartsHave(entry.output_parts, bytes)) break;
      return Blocks{bytes};
    case OpKind::kReducescatter:
      return Blocks{entry.output.nbytes(), size_};
    case OpKind::kAlltoall:
      return BlocksOfAlltoall(entry);
    default:
      break;
  }
  return std::nullopt;
}

std::optional<ImmediateCalls::Blocks> ImmediateCalls::BlocksOfAlltoall(
    const TensorEntry& entry) const {
  const auto& inputs = entry.input_parts;
  const auto& outputs = entry.output_parts;
  const bool has_root = entry.call.root >= 0;
  const bool is_root = entry.call.root == options_.rank;
  const std::size_t root = has_root ? static_cast<std::size_t>(entry.call.root) : 0;
  const bool gathers = entry.call.flows_to_root;
  const bool scatters = has_root && !gathers;
  const std::size_t bytes = (scatters ? outputs : inputs)[root].size();
  if ((!has_root || (is_root && scatters)) && !AllPartsHave(inputs, bytes)) return std::nullopt;
  if ((!has_root || (is_root && gathers)) && !AllPartsHave(outputs, bytes)) return std::nullopt;
  return Blocks{bytes, gathers ? 1 : size_};
}

bool ImmediateCalls::Accepts(const TensorEntry& entry) const {
  if (entry.request.params.device.type != DeviceType::kCpu || !entry.rest.empty()) return false;
  const std::optional<Blocks> blocks = BlocksOf(entry);
  return blocks && blocks->bytes * blocks->count <= CallExchange::kMaxPayloadBytes &&
         CheckSubmission(entry, options_.rank, options_.layout.size(), options_.global_ranks).ok();
}

bool ImmediateCalls::TryRun(const TensorEntry& entry, Times& times) {
  times.created = Now();
  const OpParams& params = entry.request.params;
  const Blocks blocks = BlocksOf(entry).value();
  std::byte* const payload = exchange_.Begin(entry.call.number, blocks.bytes * blocks.count);
  if (payload == nullptr) return false;
  WriteInput(entry, blocks, payload);
  if (spreads_across_cores_) SpreadAcrossCores(*options_.board, options_.rank);
  if (!exchange_.Post(HashCombine(HashOfParams(params), blocks.bytes), kLateRankDelay,
                      times.created)) {
    ProcessAccount::Instance().blocked.Add(Now() - times.created);
    return false;
  }
  Observer& observer = *options_.observer;
  const OpLabel label{options_.id, params.kind, entry.request.name};
  const bool has_data = params.kind != OpKind::kBarrier;
  observer.OnSubmit(label, entry.input.nbytes());
  observer.OnAgreed(label);
  if (has_data) {
    observer.OnBatchBegin(label, 1, entry.input.nbytes());
    WriteOutputs(entry, blocks);
    observer.OnBatchEnd(label, Status::Ok());
  }
  observer.OnComplete(label, Status::Ok());
  times.completed = Now();
  // A rank in another time namespace has another clock.
  times.started = std::min(exchange_.last_arrival(), times.completed);
  account_.AddCollectives(exchange_.last_rank(), 1, times.started - times.created, times.completed);
  account_.AddTransfer(times.completed - times.started);
  ProcessAccount::Instance().blocked.Add(times.completed - times.created);
  return true;
}

const std::byte* ImmediateCalls::InputFor(const TensorEntry& entry, const Blocks& blocks,
                                          std::size_t to) {
  if (!entry.input_parts.empty()) return entry.input_parts[to].data();
  return entry.input.data + (blocks.count == 1 ? 0 : to * blocks.bytes);
}

// The rank's block for itself does not pass through shared memory.
void ImmediateCalls::WriteInput(const TensorEntry& entry, const Blocks& blocks,
                                std::byte* payload) const {
  const OpParams& params = entry.request.params;
  if (params.kind == OpKind::kBroadcast && params.root_rank != options_.rank) return;
  if (blocks.count == 1) {
    const auto to = static_cast<std::size_t>(std::max(entry.call.root, 0));
    std::copy_n(InputFor(entry, blocks, to), blocks.bytes, payload);
    return;
  }
  if (entry.call.root >= 0 && entry.call.root != options_.rank) return;  // a scatter
  for (std::size_t to = 0; to < size_; ++to) {
    if (to != rank_)
      std::copy_n(InputFor(entry, blocks, to), blocks.bytes, payload + to * blocks.bytes);
  }
}

void ImmediateCalls::WriteOutputs(const TensorEntry& entry, const Blocks& blocks) {
  const OpParams& params = entry.request.params;
  if (entry.call.flows_to_root && entry.call.root != options_.rank) return;
  const std::size_t offset = blocks.count == 1 ? 0 : rank_ * blocks.bytes;
  for (std::size_t from = 0; from < size_; ++from) {
    sources_[from] = from == rank_ ? InputFor(entry, blocks, rank_)
                                   : exchange_.PayloadOf(static_cast<int>(from)) + offset;
  }
  if (params.kind == OpKind::kBroadcast) {
    CopyUnlessSame(sources_[static_cast<std::size_t>(params.root_rank)], entry.output.bytes());
  } else if (params.kind == OpKind::kAllreduce || params.kind == OpKind::kReducescatter) {
    const ReduceSpec spec{.dtype = params.dtype,
                          .op = params.reduce_op,
                          .prescale = params.prescale,
                          .postscale = params.postscale,
                          .divisor = options_.layout.size()};
    Reduce(spec, sources_, {&entry.output.data, 1}, blocks.bytes / SizeOf(params.dtype));
  } else {
    for (std::size_t from = 0; from < size_; ++from) {
      CopyUnlessSame(sources_[from], entry.output_parts[from]);
    }
  }
}

}  // namespace hora
