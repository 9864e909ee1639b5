#include "hora/parameter_server/snapshot.h"

#include <gtest/gtest.h>
#include <unistd.h>

#include <array>
#include <filesystem>
#include <vector>

#include "support/status_assertions.h"

namespace hora {
namespace {

class SnapshotTest : public testing::Test {
 protected:
  SnapshotTest() { std::filesystem::remove(path_); }
  ~SnapshotTest() override { std::filesystem::remove(path_); }

  void Write(std::uint64_t shards) const {
    SnapshotWriter writer(path_);
    for (std::uint64_t key = 0; key < shards; ++key) {
      ASSERT_OK(writer.Add(EncodeServerMessage(
          SavedMessage{.group = {.workers = 1},
                       .clocks = {key},
                       .shard = {.key = key, .data = std::array{1.0f, 2.0f}}})));
    }
    ASSERT_OK(writer.Finish());
  }
  // Returns the number of shards before the end of the file or the corruption.
  std::uint64_t Read(bool is_whole = true) const {
    std::uint64_t shards = 0;
    const Status status = ReadSnapshot(path_, [&](const SavedMessage& saved) {
      EXPECT_EQ(saved.shard.key, shards++);
      EXPECT_EQ(saved.shard.data[1], 2.0f);
    });
    EXPECT_EQ(status.ok(), is_whole) << status.message();
    return shards;
  }

  const std::string path_ = testing::TempDir() + "hora-snapshot-" + std::to_string(getpid());
};

TEST_F(SnapshotTest, RoundTripsAllShards) {
  EXPECT_EQ(Read(), 0u);  // there is no file
  Write(3);
  EXPECT_EQ(Read(), 3u);
}

TEST_F(SnapshotTest, KeepsTheOldFileUntilTheNewOneIsComplete) {
  Write(3);
  {
    SnapshotWriter writer(path_);
    ASSERT_OK(writer.Add(EncodeServerMessage(SavedMessage{})));
    EXPECT_EQ(Read(), 3u);
  }
  EXPECT_EQ(Read(), 3u);
  EXPECT_FALSE(std::filesystem::exists(path_ + ".new"));
}

TEST_F(SnapshotTest, ReportsEveryTruncationAndReadsTheShardsBeforeIt) {
  Write(3);
  std::vector<std::uint64_t> counts;
  for (auto bytes = std::filesystem::file_size(path_); bytes-- > 0;) {
    std::filesystem::resize_file(path_, bytes);
    const std::uint64_t shards = Read(false);
    if (counts.empty() || counts.back() != shards) counts.push_back(shards);
  }
  EXPECT_EQ(counts, (std::vector<std::uint64_t>{3, 2, 1, 0}));
}

TEST_F(SnapshotTest, FailedWriteKeepsTheOldFileAndLeavesNoOther) {
  Write(3);
  std::filesystem::create_symlink("/dev/full", path_ + ".new");
  {
    SnapshotWriter writer(path_);
    EXPECT_EQ(writer.Add(EncodeServerMessage(SavedMessage{})).code(), StatusCode::kResource);
  }
  EXPECT_EQ(Read(), 3u);
  EXPECT_FALSE(std::filesystem::is_symlink(path_ + ".new"));
}

TEST_F(SnapshotTest, CreateErrorNamesTheFile) {
  SnapshotWriter writer("/no-such-folder/snapshot");
  const Status status = writer.Add(EncodeServerMessage(SavedMessage{}));
  EXPECT_EQ(status.code(), StatusCode::kResource);
  EXPECT_NE(status.message().find("/no-such-folder/snapshot"), std::string::npos);
}

}  // namespace
}  // namespace hora
