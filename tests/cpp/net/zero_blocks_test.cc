#include "hora/net/transport/zero_blocks.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <vector>

#include "hora/net/transport/frame.h"
#include "support/random_bytes.h"

namespace hora {
namespace zero_blocks_test {

using Bytes = std::vector<std::byte>;

constexpr std::size_t kBlock = ZeroBlocks::kMinBlockBytes;

ZeroBlocks FindIn(Bytes& bytes) {
  ByteStream stream({std::span(bytes)});
  return ZeroBlocks::Find(stream, 0, bytes.size());
}

TEST(ZeroBlocks, MaskHasOneBitForEachBlockOfZeros) {
  Bytes bytes(5 * kBlock + 7);
  bytes[0] = bytes[3 * kBlock + 100] = bytes[5 * kBlock - 1] = std::byte{0x80};
  const ZeroBlocks zeros = FindIn(bytes);
  EXPECT_EQ(zeros.mask(), (ZeroBlocks::Mask{0b100110}));
  EXPECT_EQ(zeros.payload_bytes(), 3 * kBlock);
  const ZeroBlocks::Run second = zeros.NextSent(zeros.NextSent(0).end());
  EXPECT_EQ(second.offset, 3 * kBlock);
  EXPECT_EQ(second.bytes, 2 * kBlock);
  EXPECT_EQ(zeros.NextSent(second.end()).bytes, 0);
}

TEST(ZeroBlocks, EverySingleBitKeepsItsBlock) {
  Bytes bytes(2 * kBlock + 3);
  for (std::size_t bit = 0; bit < 8 * bytes.size(); ++bit) {
    bytes[bit / 8] = std::byte{1} << bit % 8;
    ASSERT_EQ(FindIn(bytes).mask()[0], 0b111 & ~(1u << bit / 8 / kBlock)) << bit;
    bytes[bit / 8] = {};
  }
}

TEST(ZeroBlocks, ChunkOfAnySizeFitsTheMask) {
  for (std::size_t size = 1; size <= kChunkBytes; size += 1 + size / 50) {
    Bytes bytes(kChunkBytes + 1 - size);
    const ZeroBlocks zeros = FindIn(bytes);
    ASSERT_TRUE(zeros.is_valid()) << bytes.size();
    ASSERT_EQ(zeros.payload_bytes(), 0) << bytes.size();
  }
}

TEST(ZeroBlocks, BitBeyondTheLastBlockIsInvalid) {
  EXPECT_TRUE(ZeroBlocks(kBlock + 1, {0b11}).is_valid());
  EXPECT_FALSE(ZeroBlocks(kBlock, {0b10}).is_valid());
  EXPECT_FALSE(ZeroBlocks(kChunkBytes, {0, 0, std::uint64_t{1} << 63}).is_valid());
}

TEST(ZeroBlocks, SentSegmentsAndRestoredZerosGiveTheChunk) {
  for (std::uint64_t seed = 0; seed < 300; ++seed) {
    Random random(seed);
    const std::size_t offset = random() % 100;
    const std::size_t size = 1 + random() % (kChunkBytes >> random() % 10);
    Bytes sent = RandomBytesWithZeros(offset + size, seed), got(sent.size(), std::byte{0xff});
    const std::size_t split = random() % sent.size();
    ByteStream from({std::span(sent).first(split), std::span(sent).subspan(split)});
    ByteStream into({std::span(got)});
    const ZeroBlocks zeros = ZeroBlocksOf(ChunkFrame(1, 0, ZeroBlocks::Find(from, offset, size)));
    std::size_t payload_bytes = 0;
    zeros.ForEachSentSegment(from, offset, [&](std::span<const std::byte> segment) {
      into.Scatter(static_cast<std::size_t>(segment.data() - sent.data()), segment);
      payload_bytes += segment.size();
    });
    zeros.Restore(into, offset);
    ASSERT_EQ(payload_bytes, zeros.payload_bytes()) << seed;
    std::fill_n(sent.begin(), offset, std::byte{0xff});
    ASSERT_TRUE(got == sent) << seed;
  }
}

}  // namespace zero_blocks_test
}  // namespace hora
