// Tests the MPI plugin. Each MpiRanks test is the body of one rank; MpiLaunch runs it with mpirun.
#include <dlfcn.h>
#include <unistd.h>

#include <cstdlib>
#include <fstream>
#include <optional>

#include "collectives/plugin_ranks.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

constexpr std::size_t kMpiChunkBytes = 32u << 10;
constexpr const char* kStoreVariable = "HORA_TEST_STORE";

// A store with one file per key, for processes that share a directory.
class FileStore final : public Store {
 public:
  explicit FileStore(std::filesystem::path folder) : folder_(std::move(folder)) {}

  Result<RendezvousResult> Rendezvous(int, int, const std::string&, TimePoint,
                                      std::uint64_t) override {
    return Fail(Status(StatusCode::kInternal, "rendezvous is not supported"));
  }

  Status Set(const std::string& key, const std::string& value) override {
    const auto unfinished = FileOf(key).concat("." + std::to_string(getpid()));
    std::ofstream(unfinished, std::ios::binary) << value;
    std::filesystem::rename(unfinished, FileOf(key));
    return Status::Ok();
  }

  Result<std::string> Get(const std::string& key, TimePoint deadline) override {
    while (!std::filesystem::exists(FileOf(key))) {
      if (SteadyClock::Instance().Now() > deadline) {
        return Fail(Status(StatusCode::kTimeout, "timed out waiting for '" + key + "'"));
      }
      YieldCore();
    }
    std::ifstream file(FileOf(key), std::ios::binary);
    return std::string(std::istreambuf_iterator<char>(file), {});
  }

 private:
  std::filesystem::path FileOf(std::string key) const {
    std::ranges::replace(key, '/', '_');
    return folder_ / key;
  }

  std::filesystem::path folder_;
};

std::optional<int> IntegerOf(const char* name) {
  const char* const text = std::getenv(name);
  return text == nullptr ? std::nullopt : std::optional(std::atoi(text));
}

// Returns the rank that the MPI launcher assigned to this process.
int Rank() { return IntegerOf("OMPI_COMM_WORLD_RANK").value_or(IntegerOf("PMI_RANK").value_or(0)); }
int Size() { return IntegerOf("OMPI_COMM_WORLD_SIZE").value_or(IntegerOf("PMI_SIZE").value_or(1)); }

class MpiRank final : public BackendGroup {
 public:
  MpiRank(const Plugin& plugin, const std::string& name, Duration timeout)
      : store_(std::getenv(kStoreVariable)),
        backend_(PluginBackend::Create(plugin, store_,
                                       {.rank = Rank(),
                                        .size = Size(),
                                        .global_ranks = {},
                                        .group = name,
                                        .timeout = timeout,
                                        .chunk_bytes = kMpiChunkBytes})
                     .value()) {}

  int size() const override { return Size(); }
  std::vector<int> ranks() const override { return {Rank()}; }
  PluginBackend& backend(int) override { return *backend_; }

 private:
  FileStore store_;
  std::unique_ptr<PluginBackend> backend_;
};

// Requests MPI_THREAD_SERIALIZED, which is 2 in both ABIs. The test does not link any MPI.
void InitializeMpiSerialized() {
  using Initialize = int (*)(int*, char***, int, int*);
  int provided = -1;
  reinterpret_cast<Initialize>(dlsym(RTLD_DEFAULT, "MPI_Init_thread"))(nullptr, nullptr, 2,
                                                                       &provided);
  EXPECT_EQ(provided, 2);
}

void FinalizeMpi() { reinterpret_cast<int (*)()>(dlsym(RTLD_DEFAULT, "MPI_Finalize"))(); }

class MpiRanks : public testing::Test {
 protected:
  void SetUp() override {
    auto plugin = OpenPlugin("mpi", PluginDirectory());
    ASSERT_TRUE(plugin) << plugin.error().ToString();
    plugin_ = *plugin;
  }

  // Runs two groups concurrently, which the ranks start in different orders.
  void ExpectIndependentGroups() {
    MpiRank first(plugin_, "first", std::chrono::seconds(30));
    MpiRank second(plugin_, "second", std::chrono::seconds(30));
    const Conformance conformance{.in_rank_order = false, .edges = {kMpiChunkBytes}};
    std::jthread other([&] { ExpectMixedOps(Rank() % 2 == 0 ? first : second, conformance, 60); });
    ExpectMixedOps(Rank() % 2 == 0 ? second : first, conformance, 60);
  }

  // Reports the result to MpiLaunch through the store, because launchers may mangle the output.
  void TearDown() override { ReportResult(); }
  static void ReportResult() {
    if (HasFailure()) return;
    FileStore store(std::getenv(kStoreVariable));
    EXPECT_OK(store.Set("passed/" + std::to_string(Rank()), "1"));
  }

  Plugin plugin_;
};

TEST_F(MpiRanks, DISABLED_Conform) {
  MpiRank group(plugin_, "all", std::chrono::seconds(30));
  ExpectConformance(group, {.in_rank_order = Size() != 2, .edges = {kMpiChunkBytes}});
}

TEST_F(MpiRanks, DISABLED_HaveIndependentGroups) { ExpectIndependentGroups(); }

TEST_F(MpiRanks, DISABLED_RejectMpiWithoutThreadMultiple) {
  InitializeMpiSerialized();
  FileStore store(std::getenv(kStoreVariable));
  const auto rejected = PluginBackend::Create(plugin_, store,
                                              {.rank = Rank(),
                                               .size = Size(),
                                               .global_ranks = {},
                                               .group = "rejected",
                                               .timeout = std::chrono::seconds(30),
                                               .chunk_bytes = kMpiChunkBytes});
  ASSERT_FALSE(rejected);
  EXPECT_NE(rejected.error().message().find("MPI_THREAD_MULTIPLE"), std::string::npos)
      << rejected.error().ToString();
  FinalizeMpi();
}

TEST_F(MpiRanks, DISABLED_TimeOutOnMissingRank) {
  // The ranks start at different times, which the short timeout below must not include.
  { const MpiRank started(plugin_, "started", std::chrono::seconds(60)); }
  MpiRank group(plugin_, "missing_rank", std::chrono::seconds(1));
  std::vector<float> values(1000);
  const ByteStream stream({std::as_writable_bytes(std::span(values))});
  CollectiveCall call =
      AllreduceCall(Params(DType::kFloat32, ReduceOp::kSum), Size(), stream, stream);
  if (Rank() == 0) group.backend(0).Abort();
  const Status status = group.backend(Rank()).Execute(call);
  EXPECT_EQ(status.code(), StatusCode::kPeerFailed);
  const char* const expected = Rank() == 0 ? "aborted" : "at least one rank has not joined";
  EXPECT_NE(status.message().find(expected), std::string::npos) << status.message();
  ReportResult();
  // Launchers kill the others when a process ends without MPI_Finalize.
  FileStore store(std::getenv(kStoreVariable));
  const auto deadline = SteadyClock::Instance().Now() + std::chrono::seconds(20);
  for (int rank = 0; rank < Size(); ++rank) {
    EXPECT_TRUE(store.Get("passed/" + std::to_string(rank), deadline));
  }
}

struct Launch {
  const char* family;
  const char* launcher;
  const char* plugin;
  int ranks;

  std::string name() const { return family + std::to_string(ranks); }
  friend void PrintTo(const Launch& launch, std::ostream* out) { *out << launch.name(); }
};

class MpiLaunch : public testing::TestWithParam<Launch> {
 protected:
  void SetUp() override {
    const Launch& launch = GetParam();
    const std::string find = std::string("command -v ") + launch.launcher + " >/dev/null";
    if (std::system(find.c_str()) != 0) GTEST_SKIP() << launch.launcher << " is missing";
    if (!std::filesystem::exists(PluginDirectory() / launch.plugin)) {
      GTEST_SKIP() << "hora was built without the headers of " << launch.family;
    }
    std::string folder = testing::TempDir() + "hora-mpi-XXXXXX";
    ASSERT_NE(mkdtemp(folder.data()), nullptr);
    folder_ = folder;
  }

  void TearDown() override { std::filesystem::remove_all(folder_); }

  // Runs one MpiRanks test and expects it to pass on every rank.
  void ExpectRanksToPass(const std::string& test, bool launcher_succeeds = true) {
    const Launch& launch = GetParam();
    const auto self = std::filesystem::read_symlink("/proc/self/exe");
    const auto log = folder_ / "log";
    std::string command = "OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1 ";
    command += "OMPI_MCA_rmaps_base_oversubscribe=1 OMPI_MCA_btl_base_warn_component_unused=0 ";
    command += kStoreVariable + ("=" + folder_.string()) + " timeout 100 " + launch.launcher;
    command += " -np " + std::to_string(launch.ranks) + " " + self.string();
    command +=
        " --gtest_color=no --gtest_also_run_disabled_tests --gtest_filter=MpiRanks.DISABLED_" +
        test;
    command += " >" + log.string() + " 2>&1";
    const int code = std::system(command.c_str());
    std::ifstream file(log);
    const std::string output(std::istreambuf_iterator<char>(file), {});
    if (launcher_succeeds) {
      EXPECT_EQ(code, 0) << command;
    }
    for (int rank = 0; rank < launch.ranks; ++rank) {
      EXPECT_TRUE(std::filesystem::exists(folder_ / ("passed_" + std::to_string(rank))))
          << "rank " << rank << " of:\n"
          << output;
    }
  }

  std::filesystem::path folder_;
};

TEST_P(MpiLaunch, Conforms) { ExpectRanksToPass("Conform"); }
TEST_P(MpiLaunch, HasIndependentGroups) { ExpectRanksToPass("HaveIndependentGroups"); }
TEST_P(MpiLaunch, RejectsMpiWithoutThreadMultiple) {
  ExpectRanksToPass("RejectMpiWithoutThreadMultiple");
}
TEST_P(MpiLaunch, TimesOutOnMissingRank) {
  // Failed ranks skip MPI_Finalize, which launchers report as an error.
  ExpectRanksToPass("TimeOutOnMissingRank", false);
}

std::string NameOfLaunch(const ::testing::TestParamInfo<Launch>& tested) {
  return tested.param.family + std::to_string(tested.param.ranks);
}

INSTANTIATE_TEST_SUITE_P(Families, MpiLaunch,
                         testing::Values(Launch{"OpenMpi", "mpirun.openmpi", "hora_mpi_ompi.so", 2},
                                         Launch{"Mpich", "mpirun.mpich", "hora_mpi_mpich.so", 2}),
                         NameOfLaunch);

// More than two ranks use another reduction algorithm.
using MpiLaunchExtended = MpiLaunch;

TEST_P(MpiLaunchExtended, Conforms) { ExpectRanksToPass("Conform"); }

INSTANTIATE_TEST_SUITE_P(Families, MpiLaunchExtended,
                         testing::Values(Launch{"OpenMpi", "mpirun.openmpi", "hora_mpi_ompi.so", 4},
                                         Launch{"Mpich", "mpirun.mpich", "hora_mpi_mpich.so", 4}),
                         NameOfLaunch);

TEST(MpiPlugin, RequiresMpiLauncher) {
  for (const char* plugin : {"hora_mpi_ompi.so", "hora_mpi_mpich.so"}) {
    if (!std::filesystem::exists(PluginDirectory() / plugin)) {
      GTEST_SKIP() << "hora was built without " << plugin;
    }
  }
  const auto plugin = OpenPlugin("mpi", PluginDirectory());
  ASSERT_FALSE(plugin);
  EXPECT_EQ(plugin.error().code(), StatusCode::kResource);
  EXPECT_NE(plugin.error().message().find("start with mpirun or horarun --mpi"), std::string::npos)
      << plugin.error().message();
}

}  // namespace
}  // namespace hora
