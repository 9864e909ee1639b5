// test_bootstrap_mpi_slurm.py and test_bootstrap_horarun.py cover the launchers further.
#include "hora/membership/bootstrap/launchers/launcher.h"

#include <gtest/gtest.h>

#include <string>
#include <vector>

#include "hora/membership/bootstrap/launchers/detect.h"
#include "hora/membership/bootstrap/launchers/job_variables.h"
#include "membership/bootstrap_fixture.h"

namespace hora::bootstrap {
namespace {

Result<RankTopology> TopologyOf(const Environment& environment) {
  return ReadTopology(environment, *FindJobVariables(environment));
}

TEST(LauncherTest, RankNeedsAnAddressUnlessItIsAlone) {
  EXPECT_TRUE(
      FailsWith(CreateLauncher({{"RANK", "0"}, {"WORLD_SIZE", "2"}})->Connect({}), "MASTER_ADDR"));
  EXPECT_EQ(CreateLauncher({{"WORLD_SIZE", "1"}})->Connect({}).value().topology.size, 1);
}

TEST(LauncherTest, RankAndSizeAreEnoughUnderEveryLauncher) {
  for (const Environment& environment : std::vector<Environment>{
           {{"RANK", "2"}, {"WORLD_SIZE", "3"}, {"MASTER_ADDR", "h"}, {"MASTER_PORT", "1"}},
           {{"OMPI_COMM_WORLD_RANK", "2"}, {"OMPI_COMM_WORLD_SIZE", "3"}},
           {{"PMI_RANK", "2"}, {"PMI_SIZE", "3"}},
           {{"SLURM_PROCID", "2"}, {"SLURM_NTASKS", "3"}, {"SLURM_STEP_ID", "0"}}}) {
    const RankTopology topology = TopologyOf(environment).value();
    EXPECT_EQ((std::vector{topology.rank, topology.size, topology.local_size}),
              (std::vector{2, 3, 0}));
  }
}

TEST(LauncherTest, ContradictingVariablesAreRejected) {
  EXPECT_TRUE(FailsWith(TopologyOf({{"PMI_RANK", "2"}, {"PMI_SIZE", "3"}, {"RANK", "0"}}),
                        "RANK='0' contradicts PMI_RANK='2'"));
}

// With srun -E, SLURM_NTASKS is that of the allocation.
TEST(LauncherTest, StepSizeOverridesAllocationSize) {
  const Environment step{{"SLURM_STEP_ID", "0"},
                         {"SLURM_PROCID", "0"},
                         {"SLURM_NTASKS", "64"},
                         {"SLURM_STEP_NUM_TASKS", "4"}};
  EXPECT_EQ(TopologyOf(step).value().size, 4);
}

TEST(LauncherTest, JobIdVariableDistinguishesJobs) {
  const JobVariables& mpich = *FindJobVariables({{"PMI_RANK", "0"}});
  for (const char* name : {"I_MPI_HYDRA_UUID", "FLUX_JOB_ID"}) {
    const auto job = [&](const char* value) { return JobName({{name, value}}, mpich, {}).value(); };
    EXPECT_NE(job("1"), job("2"));
    EXPECT_EQ(job("2"), job("2"));
  }
}

TEST(LauncherTest, ShellInAStepIsASingleProcess) {
  const auto is_shell = [](const std::string& name, const std::string& argument) {
    const std::vector<Ancestor> ancestors{{9, "python", {"python", "driver.py"}},
                                          {8, name, {name, argument}}};
    return IsInteractiveShell({{"SLURM_PTY_PORT", "4"}}, ancestors);
  };
  EXPECT_TRUE(is_shell("bash", ""));
  EXPECT_FALSE(is_shell("bash", "train.sh"));
  EXPECT_FALSE(is_shell("slurmstepd", ""));
}

TEST(LauncherTest, SlurmCountsAreExpanded) {
  EXPECT_EQ(ParseSlurmCounts("2(x3),1", 7), (std::vector{2, 2, 2, 1}));
  for (const char* text : {"2(x3", "0", "2,,2", "2(x0),4", "1(x9999999)", "4,", "4(x)"}) {
    EXPECT_TRUE(ParseSlurmCounts(text, 4).empty()) << text;
  }
}

}  // namespace
}  // namespace hora::bootstrap
