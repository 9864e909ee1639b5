// The transfers and local reductions of one rank for one chunk of a collective.
#pragma once

#include <cstddef>
#include <cstdint>
#include <forward_list>
#include <functional>
#include <span>
#include <vector>

#include "hora/base/rank_set.h"
#include "hora/base/status.h"
#include "hora/collectives/network/scratch_pool.h"
#include "hora/kernels/reduce/reduce.h"
#include "hora/net/transport/transport.h"
#include "hora/tensor/byte_stream.h"
#include "hora/tensor/rank_map.h"

namespace hora {

// A range of a ByteStream over the call's tensors, or of contiguous scratch memory. A value type
// that owns neither.
class MemoryRange {
 public:
  MemoryRange() = default;
  explicit MemoryRange(ByteStream& stream) : stream_(&stream), size_(stream.size()) {}
  MemoryRange(std::byte* data, std::size_t size) : data_(data), size_(size) {}

  std::size_t size() const { return size_; }
  bool is_scratch() const { return stream_ == nullptr; }
  MemoryRange Sub(std::size_t offset, std::size_t size) const {
    MemoryRange part = *this;
    part.offset_ += offset;
    part.size_ = size;
    return part;
  }
  // Returns the longest contiguous range that starts at `offset`. Requires offset < size().
  std::span<std::byte> SegmentAt(std::size_t offset) const {
    if (stream_ == nullptr) return {data_ + offset_ + offset, size_ - offset};
    return stream_->FirstSegment(offset_ + offset, size_ - offset);
  }
  // Appends the contiguous parts, and merges adjacent ones.
  void AppendTo(std::vector<std::span<std::byte>>& segments) const;
  ByteStream ToStream() const;

 private:
  ByteStream* stream_ = nullptr;
  std::byte* data_ = nullptr;
  std::size_t offset_ = 0;
  std::size_t size_ = 0;
};

// A sequence of stages. A stage posts its sends, waits for its receives, and then runs its copies,
// reductions and callback. The receives of all stages are posted at the start. A message matches a
// receive of the stage with the same number. Peers are group ranks.
//
// Owns its scratch memory until Clear, after which it can be built again. Not thread-safe, except
// for RunStage.
class ChunkSchedule {
 public:
  // Where and how the transfers are posted. Transfer i has the id first_id + i.
  struct Address {
    Endpoint* endpoint = nullptr;
    const RankMap* peers = nullptr;
    MessageTag first_tag;  // of stage 0
    std::uint64_t first_id = 0;
  };
  // A block whose size differs from its output.
  struct Mismatch {
    int peer = -1;
    std::uint64_t bytes = 0;
  };
  static constexpr int kStageBits = 8;

  explicit ChunkSchedule(ScratchPool& pool) : pool_(pool) {}

  // Returns a range over `stream`, which the schedule keeps until Clear.
  MemoryRange Keep(ByteStream stream) {
    return MemoryRange(streams_.emplace_front(std::move(stream)));
  }

  // These methods add to the last stage, which EndStage closes.
  MemoryRange Allocate(std::size_t bytes);
  void Send(int peer, ByteStream bytes);
  // Sends a range that the call does not overwrite before the message has arrived, so the endpoint
  // may borrow it. A send that `forwards` is posted only after its stage has run.
  void SendStable(int peer, MemoryRange range, bool forwards = false);
  void Receive(int peer, ByteStream into);
  // Returns the index of the transfer, for payload().
  std::size_t ReceiveAnySize(int peer);
  void Copy(MemoryRange from, MemoryRange to);
  // Adds a source to the next Reduce.
  void AddOperand(MemoryRange operand) { operands_.push_back(operand); }
  void Reduce(const ReduceSpec& spec, MemoryRange to);
  // Makes the stage also wait for all sends so far, because it overwrites their memory.
  void AwaitSends() { open_.awaits_sends = true; }
  void EndStage(std::function<Status()> callback = nullptr);

  // Callbacks may also call these methods.
  void SendInStage(std::size_t stage, int peer, ByteStream bytes);
  // Receives a message of stage 0 for which no stage waits, and records a wrong size as a mismatch.
  // Returns the index of the transfer.
  std::size_t ReceiveBlock(int peer, ByteStream into);
  // Stops waiting for a block that will not be sent. The receive stays posted.
  void Abandon(std::size_t transfer);
  void RecordMismatch(int peer, std::uint64_t bytes);
  std::span<const std::byte> payload(std::size_t index) const { return transfers_[index].payload; }

  void Start(const Address& address);
  // Returns the completion's error, unless it is a mismatch of a block.
  Status Complete(std::size_t transfer, Completion& completion);
  bool CanAdvance() const;
  // These three methods advance by one stage. BeginStage locates the memory of the copies and
  // reductions, and returns the number of bytes that they read. RunStage runs them; other threads
  // may meanwhile call Complete and the const methods. FinishStage posts the sends of the next
  // stage.
  std::size_t BeginStage();
  void RunStage() const;
  Status FinishStage();
  bool finished() const { return stage_ == stages_.size() && incomplete_ == 0; }
  void Clear();

  int peer_of(std::size_t transfer) const { return transfers_[transfer].peer; }
  void AddAwaitedRanks(RankSet& ranks) const;
  const Mismatch& mismatch() const { return mismatch_; }  // of the lowest peer
  // Returns whether the call must end with Endpoint::Cancel, for abandoned receives or borrowed
  // memory.
  bool needs_cancel() const { return needs_cancel_; }
  std::size_t scratch_bytes() const { return scratch_bytes_; }

 private:
  enum class Kind : std::uint8_t { kSend, kReceive, kReceiveAnySize, kReceiveBlock };
  enum class Phase : std::uint8_t { kWaiting, kPosted, kDone };
  struct Transfer {
    Kind kind = Kind::kSend;
    int peer = 0;
    std::size_t stage = 0;
    ByteStream bytes;
    Phase phase = Phase::kWaiting;
    std::vector<std::byte> payload;
    bool forwards = false;
    bool is_borrowed = false;
  };
  struct Reduction {
    ReduceSpec spec;
    std::size_t operands_begin = 0;
    std::size_t operands_end = 0;
    MemoryRange to;
  };
  // A part of a Reduction whose operands and result are contiguous.
  struct Segment {
    const ReduceSpec* spec = nullptr;
    std::size_t sources_begin = 0;
    std::size_t sources = 0;
    std::span<std::byte> to;
  };
  struct Stage {
    std::size_t incomplete_receives = 0;
    std::size_t reductions_end = 0;
    bool awaits_sends = false;
    std::function<Status()> callback;
  };

  std::size_t Add(Kind kind, int peer, std::size_t stage, ByteStream bytes);
  void Post(bool sends);
  void AddSegments(const Reduction& reduction);

  ScratchPool& pool_;
  std::vector<ScratchPool::Buffer> scratch_;
  std::size_t scratch_bytes_ = 0;
  std::forward_list<ByteStream> streams_;
  std::vector<Transfer> transfers_;
  std::vector<MemoryRange> operands_;
  std::vector<Reduction> reductions_;
  std::vector<Stage> stages_;
  Stage open_;

  Address address_;
  std::size_t stage_ = 0;
  std::size_t next_reduction_ = 0;
  std::size_t incomplete_ = 0;    // transfers, posted or not
  std::size_t posted_sends_ = 0;  // that are incomplete
  Mismatch mismatch_;
  bool needs_cancel_ = false;
  // Of the current stage. RunStage cannot use the call's streams, whose cursors all chunks share.
  std::vector<Segment> segments_;
  std::vector<const std::byte*> sources_;
};

}  // namespace hora
