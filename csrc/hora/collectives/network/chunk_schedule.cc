#include "hora/collectives/network/chunk_schedule.h"

#include <algorithm>
#include <string>
#include <utility>

namespace hora {

void MemoryRange::AppendTo(std::vector<std::span<std::byte>>& segments) const {
  for (std::size_t offset = 0; offset < size_;) {
    const std::span<std::byte> segment = SegmentAt(offset);
    offset += segment.size();
    if (!segments.empty() && segments.back().data() + segments.back().size() == segment.data()) {
      segments.back() = {segments.back().data(), segments.back().size() + segment.size()};
    } else {
      segments.push_back(segment);
    }
  }
}

ByteStream MemoryRange::ToStream() const {
  std::vector<std::span<std::byte>> segments;
  AppendTo(segments);
  return ByteStream(std::move(segments));
}

MemoryRange ChunkSchedule::Allocate(std::size_t bytes) {
  if (bytes == 0) return {};
  scratch_bytes_ += bytes;
  return {scratch_.emplace_back(pool_.Take(bytes)).data.get(), bytes};
}

std::size_t ChunkSchedule::Add(Kind kind, int peer, std::size_t stage, ByteStream bytes) {
  transfers_.push_back({kind, peer, stage, std::move(bytes)});
  ++incomplete_;
  return transfers_.size() - 1;
}

void ChunkSchedule::Send(int peer, ByteStream bytes) {
  Add(Kind::kSend, peer, stages_.size(), std::move(bytes));
}

// Scratch memory is not borrowed, because the next chunk reuses it.
void ChunkSchedule::SendStable(int peer, MemoryRange range, bool forwards) {
  constexpr std::size_t kMaxCopiedBytes = 64 * kKiB;  // such a copy costs less than Cancel
  Send(peer, range.ToStream());
  Transfer& transfer = transfers_.back();
  transfer.forwards = forwards;
  transfer.is_borrowed = !range.is_scratch() && range.size() > kMaxCopiedBytes;
  needs_cancel_ |= transfer.is_borrowed;
}

void ChunkSchedule::SendInStage(std::size_t stage, int peer, ByteStream bytes) {
  Add(Kind::kSend, peer, stage, std::move(bytes));
}

void ChunkSchedule::Receive(int peer, ByteStream into) {
  ++open_.incomplete_receives;
  Add(Kind::kReceive, peer, stages_.size(), std::move(into));
}

std::size_t ChunkSchedule::ReceiveAnySize(int peer) {
  ++open_.incomplete_receives;
  return Add(Kind::kReceiveAnySize, peer, stages_.size(), {});
}

std::size_t ChunkSchedule::ReceiveBlock(int peer, ByteStream into) {
  return Add(Kind::kReceiveBlock, peer, 0, std::move(into));
}

void ChunkSchedule::Abandon(std::size_t transfer) {
  if (std::exchange(transfers_[transfer].phase, Phase::kDone) != Phase::kDone) --incomplete_;
  needs_cancel_ = true;
}

void ChunkSchedule::RecordMismatch(int peer, std::uint64_t bytes) {
  if (mismatch_.peer < 0 || peer < mismatch_.peer) mismatch_ = {peer, bytes};
}

void ChunkSchedule::Copy(MemoryRange from, MemoryRange to) {
  if (to.size() == 0) return;
  AddOperand(from);
  Reduce({.dtype = DType::kUInt8}, to);
}

void ChunkSchedule::Reduce(const ReduceSpec& spec, MemoryRange to) {
  const std::size_t begin = reductions_.empty() ? 0 : reductions_.back().operands_end;
  reductions_.push_back({spec, begin, operands_.size(), to});
}

void ChunkSchedule::EndStage(std::function<Status()> callback) {
  open_.reductions_end = reductions_.size();
  open_.callback = std::move(callback);
  stages_.push_back(std::exchange(open_, {}));
}

void ChunkSchedule::Start(const Address& address) {
  address_ = address;
  Post(/*sends=*/false);
  Post(/*sends=*/true);
}

void ChunkSchedule::Post(bool sends) {
  for (std::size_t index = 0; index < transfers_.size(); ++index) {
    Transfer& transfer = transfers_[index];
    if (transfer.phase != Phase::kWaiting || (transfer.kind == Kind::kSend) != sends) continue;
    if (sends && transfer.stage + (transfer.forwards ? 1 : 0) > stage_) continue;
    transfer.phase = Phase::kPosted;
    MessageTag tag = address_.first_tag;
    tag.step += transfer.stage;
    const int peer = address_.peers->Of(transfer.peer);
    const std::uint64_t id = address_.first_id + index;
    if (sends) ++posted_sends_;
    if (transfer.is_borrowed) {
      address_.endpoint->SendBorrowed(peer, tag, std::move(transfer.bytes), id);
    } else if (sends) {
      address_.endpoint->Send(peer, tag, std::move(transfer.bytes), id);
    } else if (transfer.kind == Kind::kReceiveAnySize) {
      address_.endpoint->ReceiveAnySize(peer, tag, id);
    } else {
      address_.endpoint->Receive(peer, tag, std::move(transfer.bytes), id);
    }
  }
}

Status ChunkSchedule::Complete(std::size_t index, Completion& completion) {
  Transfer& transfer = transfers_[index];
  if (std::exchange(transfer.phase, Phase::kDone) == Phase::kDone) return Status::Ok();
  --incomplete_;
  if (completion.status.code() == StatusCode::kMismatch) {
    if (transfer.kind != Kind::kReceiveBlock) {
      return {StatusCode::kInternal, "a message with a matching signature has the wrong size (" +
                                         std::to_string(completion.message_bytes) + " bytes)"};
    }
    RecordMismatch(transfer.peer, completion.message_bytes);
  } else if (!completion.status.ok()) {
    return completion.status;
  }
  if (transfer.kind == Kind::kSend) {
    --posted_sends_;
  } else if (transfer.kind != Kind::kReceiveBlock) {
    --stages_[transfer.stage].incomplete_receives;
    transfer.payload = std::move(completion.payload);
  }
  return Status::Ok();
}

bool ChunkSchedule::CanAdvance() const {
  if (stage_ == stages_.size()) return false;
  const Stage& stage = stages_[stage_];
  return stage.incomplete_receives == 0 && (!stage.awaits_sends || posted_sends_ == 0);
}

std::size_t ChunkSchedule::BeginStage() {
  segments_.clear();
  sources_.clear();
  std::size_t bytes = 0;
  for (; next_reduction_ < stages_[stage_].reductions_end; ++next_reduction_) {
    const Reduction& reduction = reductions_[next_reduction_];
    AddSegments(reduction);
    bytes += reduction.to.size() * (reduction.operands_end - reduction.operands_begin);
  }
  return bytes;
}

void ChunkSchedule::AddSegments(const Reduction& reduction) {
  for (std::size_t offset = 0; offset < reduction.to.size(); offset += segments_.back().to.size()) {
    std::span<std::byte> to = reduction.to.SegmentAt(offset);
    const std::size_t begin = sources_.size();
    for (std::size_t i = reduction.operands_begin; i < reduction.operands_end; ++i) {
      const std::span<std::byte> from = operands_[i].SegmentAt(offset);
      sources_.push_back(from.data());
      to = to.first(std::min(to.size(), from.size()));
    }
    segments_.push_back({&reduction.spec, begin, sources_.size() - begin, to});
  }
}

void ChunkSchedule::RunStage() const {
  for (const Segment& segment : segments_) {
    std::byte* const destination = segment.to.data();
    hora::Reduce(*segment.spec, std::span(sources_).subspan(segment.sources_begin, segment.sources),
                 {&destination, 1}, segment.to.size() / SizeOf(segment.spec->dtype));
  }
}

Status ChunkSchedule::FinishStage() {
  const Stage& stage = stages_[stage_++];
  if (stage.callback) {
    if (Status status = stage.callback(); !status.ok()) return status;
    Post(/*sends=*/false);
  }
  Post(/*sends=*/true);
  return Status::Ok();
}

void ChunkSchedule::Clear() {
  for (ScratchPool::Buffer& buffer : scratch_) pool_.Return(std::move(buffer));
  scratch_.clear();
  streams_.clear();
  transfers_.clear();
  operands_.clear();
  reductions_.clear();
  stages_.clear();
  open_ = {};
  scratch_bytes_ = stage_ = next_reduction_ = incomplete_ = posted_sends_ = 0;
  mismatch_ = {};
  needs_cancel_ = false;
}

void ChunkSchedule::AddAwaitedRanks(RankSet& ranks) const {
  for (const Transfer& transfer : transfers_) {
    if (transfer.phase == Phase::kPosted) ranks.Add(transfer.peer);
  }
}

}  // namespace hora
