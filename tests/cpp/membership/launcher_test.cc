// test_bootstrap_mpi_slurm.py and test_bootstrap_horarun.py cover the launchers further.
#include "hora/membership/bootstrap/launchers/launcher.h"

#include <gtest/gtest.h>

#include <string>
#include <vector>

#include "hora/membership/bootstrap/launchers/detect.h"
#include "hora/membership/bootstrap/launchers/mpi_launchers.h"
#include "hora/membership/bootstrap/launchers/slurm_launcher.h"
#include "membership/bootstrap_fixture.h"

namespace hora::bootstrap {
namespace {

TEST(LauncherTest, RankOfTorchrunFailsUnlessItIsAlone) {
  EXPECT_TRUE(FailsWith(CreateLauncher({{"RANK", "0"}, {"WORLD_SIZE", "2"}})->Connect({}),
                        "RANK, WORLD_SIZE set, as under torchrun"));
  EXPECT_EQ(CreateLauncher({{"WORLD_SIZE", "1"}})->Connect({}).value().topology.size, 1);
}

// With srun -E, SLURM_NTASKS is that of the allocation.
TEST(LauncherTest, StepSizeOverridesAllocationSize) {
  const SlurmLauncher launcher({{"SLURM_JOB_ID", "7"},
                                {"SLURM_STEP_ID", "0"},
                                {"SLURM_PROCID", "0"},
                                {"SLURM_NTASKS", "64"},
                                {"SLURM_STEP_NUM_TASKS", "4"},
                                {"SLURM_LOCALID", "0"},
                                {"SLURM_NODEID", "0"},
                                {"SLURM_STEP_TASKS_PER_NODE", "2(x2)"}},
                               {});
  EXPECT_EQ(launcher.PartialTopology().value().value().size, 4);
}

TEST(LauncherTest, JobIdVariableDistinguishesJobs) {
  const MpichLauncher launcher({}, {});
  for (const char* name : {"I_MPI_HYDRA_UUID", "FLUX_JOB_ID"}) {
    const auto job = [&](const char* value) { return launcher.JobName({{name, value}}).value(); };
    EXPECT_NE(job("1"), job("2"));
    EXPECT_EQ(job("2"), job("2"));
  }
}

TEST(LauncherTest, ShellInAStepIsASingleProcess) {
  const auto is_shell = [](const std::string& name, const std::string& argument) {
    const std::vector<Ancestor> ancestors{{9, "python", {"python", "driver.py"}},
                                          {8, name, {name, argument}}};
    return SlurmLauncher({{"SLURM_PTY_PORT", "4"}}, ancestors).IsInteractiveShell();
  };
  testing::internal::CaptureStderr();
  EXPECT_TRUE(is_shell("bash", ""));
  EXPECT_NE(testing::internal::GetCapturedStderr().find("srun --pty"), std::string::npos);
  EXPECT_FALSE(is_shell("bash", "train.sh"));
  EXPECT_FALSE(is_shell("slurmstepd", ""));
}

TEST(LauncherTest, TasksPerNodeMustAddUpToTheSize) {
  EXPECT_EQ(TasksPerNode("2(x3),1", 7), (std::vector{2, 2, 2, 1}));
  EXPECT_EQ(TasksPerNode("4", 4), std::vector{4});
  for (const char* text : {"2(x3", "0", "2,,2", "2(x0),4", "1(x9999999)", "5", "3", "4,", "4(x)"}) {
    EXPECT_TRUE(FailsWith(TasksPerNode(text, 4), "SLURM_STEP_TASKS_PER_NODE=")) << text;
  }
}

}  // namespace
}  // namespace hora::bootstrap
