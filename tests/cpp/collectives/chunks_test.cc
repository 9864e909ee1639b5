#include "hora/collectives/chunks.h"

#include <gtest/gtest.h>

namespace hora {
namespace {

TEST(Chunks, CoverTotalWithFewestAlignedChunks) {
  for (const std::uint64_t total : {1u, 63u, 64u, 65u, 1000u, 1024u, 1025u, 100'000u}) {
    for (const std::size_t max_bytes : {64u, 1024u, 4096u}) {
      const Chunks chunks = Chunks::Of(total, max_bytes);
      EXPECT_LE(chunks.count, (total + max_bytes - 1) / max_bytes);
      std::uint64_t covered = 0;
      for (std::uint64_t i = 0; i < chunks.count; ++i) {
        EXPECT_EQ(chunks.Offset(i), covered);
        EXPECT_LE(chunks.BytesAt(i), max_bytes);
        covered += chunks.BytesAt(i);
      }
      EXPECT_EQ(covered, total) << "in steps of at most " << max_bytes;
      EXPECT_EQ(chunks.bytes % 64, 0u);
      EXPECT_EQ(chunks.BytesAt(chunks.count), 0u);
    }
  }
}

}  // namespace
}  // namespace hora
