#include "hora/shm/available_memory.h"

#include <gtest/gtest.h>
#include <unistd.h>

#include <fstream>
#include <string>

namespace hora {
namespace {

namespace fs = std::filesystem;

// A fake /proc and /sys of a machine with 8 GiB available.
class AvailableMemoryTest : public ::testing::Test {
 protected:
  AvailableMemoryTest() { Write("proc/meminfo", "MemTotal: 9 kB\nMemAvailable: 8388608 kB\n"); }
  ~AvailableMemoryTest() override { fs::remove_all(root_); }

  void Write(const std::string& path, const std::string& text) const {
    fs::create_directories((root_ / path).parent_path());
    std::ofstream(root_ / path) << text;
  }

  const fs::path root_ =
      fs::temp_directory_path() / ("hora-available-memory-" + std::to_string(getpid()));
};

TEST_F(AvailableMemoryTest, IsTheHostMemoryWithoutACgroupLimit) {
  EXPECT_EQ(AvailableMemory(root_), std::size_t{8} << 30);
  Write("proc/self/cgroup", "0::/a/b\n");
  Write("sys/fs/cgroup/a/b/memory.max", "max\n");
  EXPECT_EQ(AvailableMemory(root_), std::size_t{8} << 30);
}

TEST_F(AvailableMemoryTest, IsLimitedByTheCgroupAndItsAncestors) {
  Write("proc/self/cgroup", "0::/job/rank\n");
  Write("sys/fs/cgroup/job/rank/memory.max", "5000\n");
  Write("sys/fs/cgroup/job/rank/memory.current", "3000\n");
  Write("sys/fs/cgroup/job/rank/memory.stat", "anon 100\nactive_file 400\ninactive_file 600\n");
  EXPECT_EQ(AvailableMemory(root_), 3000u);
  Write("sys/fs/cgroup/job/memory.max", "9000\n");
  Write("sys/fs/cgroup/job/memory.current", "8000\n");
  EXPECT_EQ(AvailableMemory(root_), 1000u);
}

TEST_F(AvailableMemoryTest, SupportsCgroupV1) {
  Write("proc/self/cgroup", "5:cpu,cpuacct:/\n4:hugetlb,memory:/job\n0::/\n");
  Write("sys/fs/cgroup/memory/job/memory.limit_in_bytes", "7000\n");
  Write("sys/fs/cgroup/memory/job/memory.usage_in_bytes", "2000\n");
  Write("sys/fs/cgroup/memory/job/memory.stat", "active_file 1\ntotal_inactive_file 500\n");
  EXPECT_EQ(AvailableMemory(root_), 5500u);
}

TEST_F(AvailableMemoryTest, ReadsTheMountRootInAContainer) {
  Write("proc/self/cgroup", "4:memory:/docker/0123\n");
  Write("sys/fs/cgroup/memory/memory.limit_in_bytes", "7000\n");
  Write("sys/fs/cgroup/memory/memory.usage_in_bytes", "6000\n");
  EXPECT_EQ(AvailableMemory(root_), 1000u);
}

}  // namespace
}  // namespace hora
