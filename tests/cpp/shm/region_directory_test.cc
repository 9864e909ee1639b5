#include "hora/shm/region_directory.h"

#include <linux/filter.h>
#include <linux/seccomp.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <barrier>
#include <cerrno>
#include <csignal>
#include <cstddef>
#include <thread>
#include <vector>

#include "gtest/gtest.h"

#include "hora/shm/host_memory.h"
#include "support/status_assertions.h"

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

// Makes fallocate reject every mode except 0 in the calling thread, as gVisor does.
bool DenyHolePunching() {
  sock_filter filter[] = {BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(seccomp_data, nr)),
                          BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fallocate, 0, 3),
                          BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(seccomp_data, args[1])),
                          BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, 0, 1, 0),
                          BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | EOPNOTSUPP),
                          BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW)};
  const sock_fprog program{std::size(filter), filter};
  return prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0 &&
         prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program) == 0;
}

TEST_F(RegionDirectoryTest, RacingMembersReuseMemoryThatTheKernelCannotFree) {
  constexpr int kMembers = 4;
  constexpr std::size_t kBytes = 1u << 20;
  bool has_seccomp = false;
  std::jthread([&] { has_seccomp = DenyHolePunching(); }).join();
  if (!has_seccomp) GTEST_SKIP() << "seccomp is not available";
  std::barrier barrier(kMembers);
  const auto run_member = [&](int member) {
    EXPECT_TRUE(DenyHolePunching());
    const auto directory = Attach();
    std::shared_ptr<SharedRegion> previous;
    for (std::uint8_t key = 1; key <= 100; ++key) {
      auto region = directory->Open(key, kBytes, kMembers, RegionDirectory::Contents::kAny).value();
      std::ranges::fill(
          region->bytes().subspan(kBytes / kMembers * static_cast<std::size_t>(member),
                                  kBytes / kMembers),
          std::byte{key});
      barrier.arrive_and_wait();
      EXPECT_EQ(region->bytes().front(), std::byte{key});
      EXPECT_EQ(region->bytes().back(), std::byte{key});
      if (previous) {
        EXPECT_NE(previous->bytes().front(), std::byte{key});
      }
      previous = std::move(region);
      barrier.arrive_and_wait();
    }
  };
  std::vector<std::jthread> members;
  for (int member = 0; member < kMembers; ++member) members.emplace_back(run_member, member);
  members.clear();
  EXPECT_GE(AllocatedBytes(), 2 * kBytes);
  const auto memory = HostMemory::Open(*Attach(), 102, kBytes, 1).value();
  EXPECT_OK(memory->Reserve(0, 1));
  EXPECT_LT(AllocatedBytes(), 3 * kBytes);
  EXPECT_EQ(Attach()->Open(101, kBytes, 1).value()->bytes().front(), std::byte{0});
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
