#include "hora/net/transport/zero_blocks.h"

#include <algorithm>
#include <bit>
#include <cstring>

#include "hora/base/int_math.h"
#include "hora/net/transport/frame.h"

namespace hora {
namespace {

std::size_t ZeroBlockBytesFor(std::size_t chunk_bytes) {
  return std::max<std::size_t>(ZeroBlocks::kMinBlockBytes,
                               RoundUp(CeilDivide(chunk_bytes, ZeroBlocks::kMaxBlocks), 64));
}

constexpr std::array<std::byte, kChunkBytes / ZeroBlocks::kMaxBlocks + 64> kLargestZeroBlock{};

}  // namespace

ZeroBlocks::ZeroBlocks(std::size_t chunk_bytes, const Mask& mask)
    : chunk_bytes_(chunk_bytes),
      block_bytes_(ZeroBlockBytesFor(chunk_bytes)),
      blocks_(CeilDivide(chunk_bytes, block_bytes_)),
      mask_(mask) {}

ZeroBlocks ZeroBlocks::Find(ByteStream& stream, std::size_t offset, std::size_t chunk_bytes) {
  ZeroBlocks zeros(chunk_bytes);
  // The first cache line rejects a dense block. Its cache misses overlap if they start together.
  stream.ForEachSegment(offset, chunk_bytes, [&zeros](std::span<const std::byte> segment) {
    for (std::size_t at = 0; at < segment.size(); at += zeros.block_bytes_) {
      __builtin_prefetch(segment.data() + at);
    }
  });
  for (std::size_t block = 0; block < zeros.blocks_; ++block) {
    const std::size_t begin = block * zeros.block_bytes_;
    bool is_zero = true;
    stream.ForEachSegment(offset + begin, std::min(zeros.block_bytes_, chunk_bytes - begin),
                          [&is_zero](std::span<const std::byte> segment) {
                            is_zero =
                                is_zero && std::memcmp(segment.data(), kLargestZeroBlock.data(),
                                                       segment.size()) == 0;
                          });
    if (is_zero) zeros.mask_[block / 64] |= std::uint64_t{1} << (block % 64);
  }
  return zeros;
}

std::size_t ZeroBlocks::payload_bytes() const {
  std::size_t bytes = chunk_bytes_;
  for (Run run = NextOmitted(0); run.bytes > 0; run = NextOmitted(run.end())) bytes -= run.bytes;
  return bytes;
}

void ZeroBlocks::Restore(ByteStream& stream, std::size_t offset) const {
  for (Run run = NextOmitted(0); run.bytes > 0; run = NextOmitted(run.end())) {
    stream.ForEachSegment(offset + run.offset, run.bytes, [](std::span<std::byte> segment) {
      std::memset(segment.data(), 0, segment.size());
    });
  }
}

std::size_t ZeroBlocks::NextBlock(std::size_t block, bool is_zero, std::size_t end) const {
  for (; block < end; block = RoundUp(block + 1, 64)) {
    const std::uint64_t word = (is_zero ? mask_[block / 64] : ~mask_[block / 64]) >> (block % 64);
    if (word != 0) return std::min(end, block + static_cast<std::size_t>(std::countr_zero(word)));
  }
  return end;
}

ZeroBlocks::Run ZeroBlocks::NextRun(std::size_t offset, bool is_zero) const {
  const std::size_t first = NextBlock(CeilDivide(offset, block_bytes_), is_zero, blocks_);
  const std::size_t begin = std::min(chunk_bytes_, first * block_bytes_);
  const std::size_t end = NextBlock(first, !is_zero, blocks_) * block_bytes_;
  return {begin, std::min(chunk_bytes_, end) - begin};
}

}  // namespace hora
