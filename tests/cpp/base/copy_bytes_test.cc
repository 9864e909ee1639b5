#include "hora/base/copy_bytes.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <vector>

namespace hora {
namespace {

// CopyBytes calls CopyInBlocks only on AMD processors, so the test also calls it directly.
TEST(CopyBytes, CopiesBetweenNearlyEqualPageOffsets) {
  constexpr std::size_t kPage = 4096;
  std::vector<std::byte> initial(2 * kPage);
  for (std::size_t i = 0; i < kPage; ++i) initial[i] = static_cast<std::byte>(1 + i % 251);
  for (std::size_t offset = kPage; offset <= kPage + 32; ++offset) {
    for (const std::size_t count : {0, 1, 255, 256, 257, 3000}) {
      std::vector<std::byte> expected = initial;
      std::copy_n(initial.data(), count, &expected[offset]);
      for (const auto copy : {CopyBytes, CopyInBlocks}) {
        std::vector<std::byte> memory = initial;
        copy(&memory[offset], memory.data(), count);
        ASSERT_EQ(memory, expected) << offset << " + " << count;
      }
    }
  }
}

}  // namespace
}  // namespace hora
