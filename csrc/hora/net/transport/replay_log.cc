#include "hora/net/transport/replay_log.h"

#include <algorithm>
#include <iterator>
#include <utility>

#include "hora/net/secure/channel.h"

namespace hora {
namespace {

constexpr std::size_t kMaxFreeBlocks = 64;  // of each size

}  // namespace

FixedBuffer BlockPool::Take(std::size_t bytes) {
  const bool is_large = bytes > kFrameBufferBytes;
  std::vector<FixedBuffer>& blocks = free_[is_large];
  if (blocks.empty()) return FixedBuffer(is_large ? kChunkBytes : kFrameBufferBytes);
  FixedBuffer block = std::move(blocks.back());
  blocks.pop_back();
  return block;
}

void BlockPool::Return(FixedBuffer block) {
  block.Drop(block.held().size());
  std::vector<FixedBuffer>& blocks = free_[block.room() > kFrameBufferBytes];
  if (blocks.size() < kMaxFreeBlocks) blocks.push_back(std::move(block));
}

std::span<std::byte> ReplayLog::Append(std::size_t bytes) {
  const std::span<std::byte> space = Reserve(bytes);
  Commit(bytes);
  return space;
}

// A long payload has a block of its own. A block may become one record of the channel, and a record
// with headers must fit into the receiver's buffer, where it waits to be verified.
std::span<std::byte> ReplayLog::Reserve(std::size_t bytes) {
  const bool fits = !blocks_.empty() && blocks_.back().copy &&
                    blocks_.back().held().size() + bytes <= kFrameBufferBytes;
  if (!fits) blocks_.push_back({.copy = pool_.Take(bytes)});
  return blocks_.back().copy->Room().first(bytes);
}

void ReplayLog::Commit(std::size_t bytes) {
  blocks_.back().copy->Add(bytes);
  end_ += bytes;
}

// The peer acknowledges by bytes, so short contents in blocks of their own would hold many blocks.
void ReplayLog::AppendBlock(FixedBuffer block) {
  const std::span<const std::byte> bytes = block.held();
  if (bytes.size() < kLongRecordBytes) {
    std::ranges::copy(bytes, Append(bytes.size()).begin());
    return pool_.Return(std::move(block));
  }
  end_ += bytes.size();
  blocks_.push_back({.copy = std::move(block)});
}

std::span<std::byte> ReplayLog::Append(const TransportFrame& frame, std::size_t payload_bytes) {
  const std::span<std::byte> space = Append(kFrameHeaderBytes + payload_bytes);
  std::ranges::copy(EncodeTransportFrame(frame), space.begin());
  return space.last(payload_bytes);
}

void ReplayLog::AppendBorrowed(std::span<const std::byte> bytes, std::uint64_t context,
                               std::uint64_t operation) {
  blocks_.push_back({.borrowed = bytes, .context = context, .operation = operation});
  end_ += bytes.size();
}

void ReplayLog::CopyBorrowed(std::optional<std::uint64_t> context,
                             std::optional<std::uint64_t> operation) {
  for (Block& block : blocks_) {
    if (!block.Borrows(context, operation)) continue;
    block.copy.emplace(pool_.Take(block.borrowed.size())).Append(block.borrowed);
  }
}

void ReplayLog::ListUnsent(std::vector<std::span<const std::byte>>& segments) const {
  if (unsent() == 0) return;
  auto block = std::prev(blocks_.end());
  std::uint64_t left = unsent();
  for (; left > block->held().size(); --block) left -= block->held().size();
  segments.push_back(block->held().last(left));
  while (++block != blocks_.end()) segments.push_back(block->held());
}

bool ReplayLog::HasUnsentBorrowed(std::uint64_t context,
                                  std::optional<std::uint64_t> operation) const {
  std::uint64_t begin = end_;
  for (auto block = blocks_.rbegin(); begin > sent_; ++block) {
    if (block->Borrows(context, operation)) return true;
    begin -= block->held().size();
  }
  return false;
}

bool ReplayLog::Acknowledge(std::uint64_t position) {
  if (position < acknowledged_ || position > sent_) return false;
  acknowledged_ = position;
  for (; !blocks_.empty() && begin_ + blocks_.front().held().size() <= position;
       blocks_.pop_front()) {
    begin_ += blocks_.front().held().size();
    if (blocks_.front().copy) pool_.Return(std::move(*blocks_.front().copy));
  }
  return true;
}

bool ReplayLog::Rewind(std::uint64_t position) {
  if (!Acknowledge(position)) return false;
  sent_ = position;
  return true;
}

}  // namespace hora
