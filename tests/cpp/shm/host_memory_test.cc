#include "hora/shm/host_memory.h"

#include <sys/stat.h>
#include <unistd.h>

#include <cstddef>
#include <cstdint>
#include <memory>

#include "gtest/gtest.h"

#include "hora/base/int_math.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

class HostMemoryTest : public testing::Test {
 protected:
  using Mode = HostMapping::Mode;
  static constexpr std::size_t kOffset = 64u << 10;
  static constexpr std::size_t kBytes = 9u << 20;  // several reads of the page flags

  std::shared_ptr<HostMemory> Open(std::uint64_t key, int members = 1) const {
    return HostMemory::Open(*directory_, key, kOffset + kBytes, members).value();
  }
  std::size_t AllocatedBytes() const {
    struct stat info {};
    EXPECT_EQ(fstat(segment_.fd(), &info), 0);
    return static_cast<std::size_t>(info.st_blocks) * 512;
  }

  const Segment segment_ = Segment::Create(kOffset).value();
  const std::shared_ptr<RegionDirectory> directory_ =
      RegionDirectory::Attach(segment_.fd(), kOffset).value();
};

TEST_F(HostMemoryTest, MembersReserveAllPagesAndTheLastReleaseFreesThem) {
  auto first = Open(1, 2), second = Open(1, 2);
  const std::size_t before = AllocatedBytes();
  ASSERT_OK(first->Reserve(0, 2));
  ASSERT_OK(second->Reserve(1, 2));
  EXPECT_GE(AllocatedBytes(), before + kOffset + kBytes);
  first->bytes().back() = std::byte{7};
  first.reset();
  EXPECT_EQ(second->bytes().back(), std::byte{7});
  second.reset();
  EXPECT_EQ(AllocatedBytes(), before);
}

TEST_F(HostMemoryTest, CopyOnWriteMappingFollowsTheMemoryAndReportsItsOwnWrites) {
  if (!HostMapping::SupportsCopyOnWrite()) GTEST_SKIP() << "the kernel reports no page flags";
  const auto memory = Open(1);
  const auto mapping = HostMapping::Create(memory, kOffset, kBytes, Mode::kCopyOnWrite).value();
  EXPECT_EQ(mapping->bytes().back(), std::byte{0});
  memory->bytes().back() = std::byte{1};
  EXPECT_EQ(mapping->bytes().back(), std::byte{1});
  EXPECT_FALSE(mapping->IsModified());
  mapping->bytes().back() = std::byte{2};
  EXPECT_EQ(memory->bytes().back(), std::byte{1});
  EXPECT_TRUE(mapping->IsModified());
  ASSERT_OK(mapping->Remap(memory, kOffset, Mode::kCopyOnWrite));
  EXPECT_EQ(mapping->bytes().back(), std::byte{1});
  EXPECT_FALSE(mapping->IsModified());
}

TEST_F(HostMemoryTest, DetachedMappingKeepsItsValues) {
  const auto memory = Open(1);
  const auto mapping = HostMapping::Create(memory, kOffset, kBytes, Mode::kShared).value();
  EXPECT_EQ(reinterpret_cast<std::uintptr_t>(mapping->bytes().data()) % kHugePage, kOffset);
  mapping->bytes().front() = std::byte{1};
  EXPECT_EQ(memory->bytes()[kOffset], std::byte{1});
  ASSERT_OK(mapping->Detach());
  memory->bytes()[kOffset] = std::byte{2};
  EXPECT_EQ(mapping->bytes().front(), std::byte{1});
  EXPECT_EQ(memory.use_count(), 1);
}

TEST_F(HostMemoryTest, InvalidRangesAreRejected) {
  const auto memory = Open(1);
  EXPECT_FALSE(HostMapping::Create(memory, 1, kBytes, Mode::kShared));
  EXPECT_FALSE(HostMapping::Create(memory, kOffset, kBytes + 1, Mode::kShared));
}

}  // namespace
}  // namespace hora
