#include "hora/membership/bootstrap/rendezvous/local_error_store.h"

#include <fcntl.h>
#include <gtest/gtest.h>
#include <sys/stat.h>
#include <unistd.h>

#include <chrono>
#include <fstream>
#include <future>
#include <memory>
#include <set>
#include <string>
#include <vector>

#include "membership/bootstrap_fixture.h"

namespace hora::bootstrap {
namespace {

class LocalErrorStoreTest : public BootstrapFiles {
 protected:
  std::shared_ptr<LocalErrorStore> Sibling(const std::string& attempt = "0") const {
    return std::make_shared<LocalErrorStore>(kParent, attempt, root_);
  }

  // Lets three siblings wait until `error` is published or, if it is empty, they are cancelled.
  void ExpectWaitsToEndWith(const std::string& error) {
    const std::vector siblings{Sibling(), Sibling(), Sibling()};
    std::vector<std::future<std::string>> waits;
    for (const auto& sibling : siblings) {
      waits.push_back(
          std::async(std::launch::async, [sibling] { return sibling->WaitForError(); }));
      EXPECT_EQ(waits.back().wait_for(std::chrono::milliseconds(20)), std::future_status::timeout);
    }
    if (!error.empty()) {
      Sibling()->PublishError(error);
      for (const auto& wait : waits) {
        EXPECT_EQ(wait.wait_for(std::chrono::seconds(30)), std::future_status::ready);
      }
      EXPECT_EQ(Sibling()->WaitForError(), error);
    }
    for (const auto& sibling : siblings) sibling->CancelWait();
    for (auto& wait : waits) EXPECT_EQ(wait.get(), error);
    for (const std::string& name : FileNames()) EXPECT_FALSE(name.ends_with(".fifo"));
  }

  static constexpr int kParent = 2;  // only names the store
};

TEST_F(LocalErrorStoreTest, SiblingsShareErrorsAcrossJobNames) {
  const auto first = Sibling();
  const auto second = Sibling();
  EXPECT_TRUE(first->CheckSameJob("job 1").ok());
  EXPECT_TRUE(second->CheckSameJob("job 1").ok());
  EXPECT_TRUE(FailsWith(second->CheckSameJob("job 2"), "this rank uses job 2, "));
  EXPECT_TRUE(FailsWith(second->CheckSameJob("job 2"), "host uses job 1"));
  second->PublishError("no disk");
  const auto store =
      FileStore::Open({.job = "job", .directory = directory_, .local_errors = first});
  EXPECT_TRUE(FailsWith((*store)->Request(second_, 4), "no disk"));
  EXPECT_EQ(OpenStore()->PublishedError(), "no disk") << "the error must reach other hosts";
  EXPECT_EQ(Sibling("again")->PublishedError(), "");
}

TEST_F(LocalErrorStoreTest, PublishedErrorWakesAllSiblings) { ExpectWaitsToEndWith("no disk"); }

TEST_F(LocalErrorStoreTest, CancellationEndsTheWait) { ExpectWaitsToEndWith(""); }

TEST_F(LocalErrorStoreTest, OnlyFifosWithoutAReaderAreRemoved) {
  OpenStore();
  ASSERT_EQ(mkfifo((directory_ + "/local-killed.fifo").c_str(), 0600), 0);
  ASSERT_EQ(mkfifo((directory_ + "/local-waiting.fifo").c_str(), 0600), 0);
  const UniqueFd reader(open((directory_ + "/local-waiting.fifo").c_str(), O_RDWR));
  Sibling();
  EXPECT_EQ(FileNames(), std::set<std::string>{"local-waiting.fifo"});
}

TEST_F(LocalErrorStoreTest, FilesOfKilledRanksAreRemoved) {
  const auto killed = Sibling("killed");
  EXPECT_TRUE(killed->CheckSameJob("job 1").ok());
  Edit(OnlyFile(), "started_ticks", StartTicks(getpid()) - 1);
  const auto living = FileStore::Open({.job = "local-living", .directory = directory_});
  (*living)->SetDefault("first", "job 2");
  OpenStore();
  EXPECT_EQ(FileNames(), std::set<std::string>{"local-living.first"});
}

TEST_F(LocalErrorStoreTest, IsDisabledWithoutAParentOrDirectory) {
  std::ofstream(root_ + "/file") << "not a directory";
  for (const int parent : {0, kParent}) {
    LocalErrorStore store(parent, "0", parent == 0 ? root_ : root_ + "/file");
    EXPECT_TRUE(store.CheckSameJob("job 1").ok());
    EXPECT_TRUE(store.CheckSameJob("job 2").ok());
    store.PublishError("no disk");
    EXPECT_EQ(store.PublishedError(), "");
  }
}

TEST(SingleJobDaemonTest, IsTheNearestDaemonIfThatRunsOneJob) {
  const auto daemon_among = [](const std::vector<std::string>& names) {
    std::vector<Ancestor> ancestors;
    for (const std::string& name : names) {
      ancestors.push_back({10 + static_cast<int>(ancestors.size()), name, {name}});
    }
    return SingleJobDaemon(ancestors);
  };
  EXPECT_EQ(daemon_among({"slurmstepd"}), 10);
  EXPECT_EQ(daemon_among({"bash", "mpirun", "slurmstepd"}), 11);
  EXPECT_EQ(daemon_among({"hydra_pmi_proxy"}), 10);
  EXPECT_EQ(daemon_among({"mpiexec.openmpi"}), 10);
  EXPECT_EQ(daemon_among({"mpirun_sweep.sh", "bash"}), 0);
  EXPECT_EQ(daemon_among({"prted"}), 0);
  EXPECT_EQ(daemon_among({"prte", "slurmstepd"}), 0);
  EXPECT_EQ(daemon_among({}), 0);
}

}  // namespace
}  // namespace hora::bootstrap
