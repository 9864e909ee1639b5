#include "hora/shm/region_directory.h"

#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <csignal>
#include <thread>
#include <vector>

#include "gtest/gtest.h"

namespace hora {
namespace {

class RegionDirectoryTest : public testing::Test {
 protected:
  static constexpr std::size_t kOffset = 64u << 10;

  std::shared_ptr<RegionDirectory> Attach() const {
    return RegionDirectory::Attach(segment_.fd(), kOffset).value();
  }
  std::size_t AllocatedBytes() const {
    struct stat info {};
    EXPECT_EQ(fstat(segment_.fd(), &info), 0);
    return static_cast<std::size_t>(info.st_blocks) * 512;
  }

  const Segment segment_ = Segment::Create(kOffset).value();
};

TEST_F(RegionDirectoryTest, MembersShareARegionOfZeros) {
  const auto first = Attach()->Open(7, 10'000, 2).value();
  const auto other_key = Attach()->Open(7 + 509, 10'000, 2).value();
  EXPECT_EQ(std::ranges::count(first->bytes(), std::byte{0}), 10'000);
  first->bytes().back() = std::byte{5};
  const auto second = Attach()->Open(7, 10'000, 2).value();
  EXPECT_EQ(second->bytes().back(), std::byte{5});
  EXPECT_EQ(other_key->bytes().back(), std::byte{0});
}

TEST_F(RegionDirectoryTest, PagesAreAllocatedOnUseAndFreedByTheLastMember) {
  constexpr std::size_t kBytes = 8u << 20;
  auto first = Attach()->Open(1, kBytes, 2).value();
  const std::size_t unused = AllocatedBytes();
  EXPECT_LT(unused, kBytes / 2);
  std::ranges::fill(first->bytes(), std::byte{1});
  first.reset();
  auto late = Attach()->Open(1, kBytes, 2).value();
  EXPECT_EQ(late->bytes()[kBytes / 2], std::byte{1}) << "a member had not opened the region yet";
  late.reset();
  EXPECT_LE(AllocatedBytes(), unused);
}

TEST_F(RegionDirectoryTest, RacingMembersFindTheSameRegions) {
  constexpr int kMembers = 4;
  constexpr std::uint64_t kRegions = 1200;
  std::vector<std::vector<std::shared_ptr<SharedRegion>>> opened(kMembers);
  std::vector<std::jthread> members;
  for (auto& regions : opened) {
    members.emplace_back([&] {
      const auto directory = Attach();
      for (std::uint64_t key = 0; key < kRegions; ++key) {
        regions.push_back(directory->Open(key, sizeof(int), kMembers).value());
        ++*reinterpret_cast<std::atomic<int>*>(regions.back()->bytes().data());
      }
    });
  }
  members.clear();
  for (const auto& region : opened.front()) {
    ASSERT_EQ(*reinterpret_cast<std::atomic<int>*>(region->bytes().data()), kMembers);
  }
}

TEST_F(RegionDirectoryTest, RegionSurvivesAKilledMemberAndAForkedChild) {
  auto region = Attach()->Open(1, 100, 1).value();
  region->bytes().front() = std::byte{3};
  const pid_t child = fork();
  if (child == 0) {
    region.reset();
    const auto held = Attach()->Open(2, 100, 2).value();
    held->bytes().front() = std::byte{4};
    raise(SIGKILL);
  }
  ASSERT_EQ(waitpid(child, nullptr, 0), child);
  EXPECT_EQ(region->bytes().front(), std::byte{3});
  EXPECT_EQ(Attach()->Open(2, 100, 2).value()->bytes().front(), std::byte{4});
}

TEST_F(RegionDirectoryTest, RejectsInvalidAndDifferingArguments) {
  const auto directory = Attach();
  const auto region = directory->Open(1, 100, 2).value();
  EXPECT_EQ(directory->Open(1, 101, 2).error().code(), StatusCode::kMismatch);
  EXPECT_EQ(directory->Open(1, 100, 3).error().code(), StatusCode::kMismatch);
  EXPECT_EQ(directory->Open(2, 0, 1).error().code(), StatusCode::kInvalidArgument);
  EXPECT_EQ(directory->Open(2, 100, 0).error().code(), StatusCode::kInvalidArgument);
  EXPECT_EQ(directory->Open(2, std::size_t{1} << 41, 1).error().code(), StatusCode::kResource);
  EXPECT_TRUE(directory->Open(3, 100, 1));
}

}  // namespace
}  // namespace hora
