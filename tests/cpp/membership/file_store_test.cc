#include "hora/membership/bootstrap/rendezvous/file_store.h"

#include <gtest/gtest.h>
#include <sys/stat.h>
#include <unistd.h>
#include <utime.h>

#include <algorithm>
#include <chrono>
#include <cstdint>
#include <fstream>
#include <future>
#include <string>

#include "hora/membership/bootstrap/processes.h"
#include "membership/bootstrap_fixture.h"
#include "support/status_assertions.h"

namespace hora::bootstrap {
namespace {

class FileStoreTest : public BootstrapFiles {
 protected:
  // Returns the error that ends the wait of a new rank, or "".
  std::string PublishedError() const {
    const Status status = OpenStore({})->Gather(first_).error();
    return status.code() == StatusCode::kTimeout ? "" : status.message();
  }
};

TEST_F(FileStoreTest, WaitForRank0TimesOut) {
  const auto reply = OpenStore(std::chrono::milliseconds(10))->Request(second_);
  EXPECT_TRUE(FailsWith(reply, "rank 0 has not published"));
  EXPECT_TRUE(FailsWith(reply, "must share the directory"));
}

TEST_F(FileStoreTest, LongWaitPrintsOneWarning) {
  const auto store = OpenFileStore({.job = "job",
                                    .directory = directory_,
                                    .timeout = std::chrono::milliseconds(500),
                                    .warn_after = {}});
  testing::internal::CaptureStderr();
  EXPECT_FALSE((*store)->Request(second_));
  const std::string output = testing::internal::GetCapturedStderr();
  EXPECT_TRUE(output.starts_with("hora: still waiting: rank 0 has not published ")) << output;
  EXPECT_EQ(std::ranges::count(output, '\n'), 1);
}

TEST_F(FileStoreTest, TimeoutListsTheMissingRanks) {
  const auto second = OpenStore({});
  EXPECT_FALSE(second->Request(second_));
  EXPECT_TRUE(FailsWith(OpenStore({})->Gather(first_),
                        "only 2 of 4 ranks have arrived; missing ranks: [2, 3]"));
}

TEST_F(FileStoreTest, WaitReturnsAValueThatIsSetLater) {
  const auto writer = OpenStore();
  auto reply = std::async(std::launch::async, [&] { return OpenStore()->Request(second_); });
  EXPECT_EQ(reply.wait_for(std::chrono::milliseconds(50)), std::future_status::timeout);
  EXPECT_OK(writer->Reply("hello"));
  EXPECT_EQ(reply.get(), "hello");
  writer->Clear();
  EXPECT_TRUE(FileNames().empty());
}

TEST_F(FileStoreTest, RanksOtherThan0ReadOnlyTheReply) {
  const auto store = OpenStore();
  std::ofstream(directory_ + "/job.rank-2") << "invalid";
  EXPECT_OK(store->Reply("hello"));
  EXPECT_EQ(OpenStore()->Request({.rank = 1}), "hello");
  EXPECT_TRUE(FailsWith(store->Gather(first_), "job.rank-2"));
}

TEST_F(FileStoreTest, ValueOfADeadProcessIsReplaced) {
  const auto dead = OpenStore();
  EXPECT_OK(dead->Reply("old"));
  Edit(OnlyFile(), "started_ticks", StartTicks(getpid()) - 1);
  EXPECT_TRUE(FailsWith(OpenStore({})->Request(second_), "rank 0 has not published"));
  const auto living = OpenStore();
  EXPECT_OK(living->Reply("new"));
  EXPECT_EQ(OpenStore()->Request(second_), "new");
}

TEST_F(FileStoreTest, PublishedErrorEndsEveryWaitAndOutlivesItsWriter) {
  auto reply = std::async(std::launch::async, [&] { return OpenStore()->Request(second_); });
  auto records = std::async(std::launch::async, [&] { return OpenStore()->Gather(first_); });
  EXPECT_EQ(reply.wait_for(std::chrono::milliseconds(50)), std::future_status::timeout);
  OpenStore()->PublishError("no disk");
  const Status expected(StatusCode::kInvalidArgument, "no disk", ErrorReason::kPeerInitFailed);
  EXPECT_EQ(reply.get(), Fail(expected));
  EXPECT_EQ(records.get(), Fail(expected));
  EXPECT_EQ(PublishedError(), "no disk");
}

TEST_F(FileStoreTest, ExpiredErrorIsRemoved) {
  OpenStore()->PublishError("no disk");
  const utimbuf long_ago{};
  ASSERT_EQ(utime(OnlyFile().c_str(), &long_ago), 0);
  EXPECT_EQ(PublishedError(), "");
  EXPECT_TRUE(FileNames().empty());
}

TEST_F(FileStoreTest, ErrorFromBeforeTheProcessStartedIsIgnored) {
  OpenStore()->PublishError("no disk");
  const std::int64_t started_ms = StartTicks(getpid()) * 1000 / sysconf(_SC_CLK_TCK);
  Edit(OnlyFile(), "written_ms", started_ms);
  EXPECT_EQ(PublishedError(), "no disk");
  Edit(OnlyFile(), "written_ms", started_ms - 5000);
  EXPECT_EQ(PublishedError(), "");
  Edit(OnlyFile(), "machine", "a host with another clock");
  EXPECT_EQ(PublishedError(), "no disk");
}

TEST_F(FileStoreTest, DuplicateJobIdIsRejected) {
  const auto store = OpenStore();
  EXPECT_OK(store->Reply("one"));
  EXPECT_TRUE(FailsWith(OpenStore()->Reply("two"), "set HORA_JOB_ID differently"));
  EXPECT_EQ(OpenStore()->Request(second_), "one");
}

TEST_F(FileStoreTest, DirectoryOrFileOpenToOtherUsersIsRejected) {
  const auto store = OpenStore();
  chmod(directory_.c_str(), 0755);
  EXPECT_TRUE(FailsWith(OpenFileStore({.job = "job", .directory = directory_}),
                        "has mode 0755: other users can access it"));
  const std::string reply = directory_ + "/job.meet";
  std::ofstream(reply) << "{}";
  chmod(reply.c_str(), 0644);
  EXPECT_TRUE(FailsWith(store->Request(second_), "has mode 0644"));
  chmod(reply.c_str(), 0600);
  store->Clear();
  EXPECT_TRUE(FailsWith(store->Request(second_), "was not written by this version"));
}

TEST_F(FileStoreTest, SymbolicLinksAreRejected) {
  const auto store = OpenStore();
  EXPECT_OK(store->Reply("valid"));
  std::filesystem::rename(directory_ + "/job.meet", directory_ + "/job.target");
  ASSERT_EQ(symlink("job.target", (directory_ + "/job.meet").c_str()), 0);
  EXPECT_TRUE(FailsWith(store->Request(second_), "job.meet"));
  ASSERT_EQ(symlink(directory_.c_str(), (root_ + "/link").c_str()), 0);
  const std::string link = RendezvousDirectory({{kRendezvousDirVariable, root_ + "/link/./"}});
  EXPECT_TRUE(FailsWith(OpenFileStore({.job = "job", .directory = link}), "is not a directory"));
}

}  // namespace
}  // namespace hora::bootstrap
