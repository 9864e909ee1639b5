#include "hora/collectives/nccl/nccl_variables.h"

#include <gtest/gtest.h>

#include "collectives/fake_host.h"

namespace hora {
namespace {

TEST(NcclVariables, EnvironmentPrecedesTheUsersFileWhichPrecedesTheSystems) {
  FakeHost host;
  host.Write("etc/nccl.conf", "NCCL_A=system\nNCCL_B=system\nNCCL_C=system");
  host.Write("home/.nccl.conf", "NCCL_A=user\nNCCL_B=user\n");
  host.environment = {{"HOME", host.root / "home"}, {"NCCL_A", ""}};
  EXPECT_EQ(host.variables().Get("NCCL_A"), "");
  EXPECT_EQ(host.variables().Get("NCCL_B"), "user");
  EXPECT_EQ(host.variables().Get("NCCL_C"), "system");
  EXPECT_EQ(host.variables().Get("NCCL_D"), std::nullopt);

  host.Write("other.conf", "NCCL_C=other\n");
  host.environment["NCCL_CONF_FILE"] = host.root / "other.conf";
  EXPECT_EQ(host.variables().Get("NCCL_B"), "system");
  EXPECT_EQ(host.variables().Get("NCCL_C"), "other");
}

TEST(NcclVariables, FileHasOneAssignmentPerLine) {
  FakeHost host;
  host.Write("etc/nccl.conf", "#NCCL_A=1\nNCCL_A\n\nNCCL_B==eth0\r\nNCCL_B=2\nNCCL_C = 3\n");
  EXPECT_EQ(host.variables().Get("NCCL_A"), std::nullopt);
  EXPECT_EQ(host.variables().Get("NCCL_B"), "=eth0");
  EXPECT_EQ(host.variables().Get("NCCL_C"), std::nullopt);
}

TEST(GpuIdentity, DiffersIfTheGpuOrTheHostIdDoes) {
  FakeHost host;
  const auto identity = [&](const char* uuid, const std::string& host_id) {
    host.environment["NCCL_HOSTID"] = host_id;
    return GpuIdentity(uuid, host.variables());
  };
  EXPECT_EQ(GpuIdentity("GPU-0", host.variables()), "GPU-0");
  EXPECT_EQ(identity("GPU-0", "a"), identity("GPU-0", "a"));
  EXPECT_NE(identity("GPU-0", "a"), identity("GPU-1", "a"));
  EXPECT_NE(identity("GPU-0", ""), "GPU-0");
  const std::string prefix(500, 'x');
  EXPECT_NE(identity("GPU-0", prefix + "a"), identity("GPU-0", prefix + "b"));
  EXPECT_LT(identity("GPU-0", prefix).size(), 50);  // GpuCapabilities would truncate it
}

}  // namespace
}  // namespace hora
