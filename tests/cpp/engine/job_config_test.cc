#include "hora/engine/job_config.h"

#include <gtest/gtest.h>

namespace hora {
namespace {

TEST(JobConfig, ChunkSizeIsLimitedToTheWindowSize) {
  Config config;
  config.data_plane.window_bytes = 4096;
  config.data_plane.chunk_bytes = 8192;
  config.join_divides_by_size = true;
  const Tunables tunables = TunablesOf(config);
  EXPECT_EQ(tunables.tuning.chunk_bytes, 4096u);
  EXPECT_EQ(tunables.join_divides_by_size, 1u);
}

TEST(JobConfig, DataSecurityModeIsUnsetUnlessConfigured) {
  Config config;
  config.network.control_plane = "mac";
  config.network.data_plane = "";
  const Topology topology{.rank = 3, .size = 4, .local_rank = 1, .local_size = 2};
  EXPECT_FALSE(JobGroupOptionsOf(topology, config, "10.0.0.1:7").security.data);
  config.network.data_plane = "tls";
  const JobGroupOptions options = JobGroupOptionsOf(topology, config, "10.0.0.1:7");
  EXPECT_EQ(options.security.control, SecurityMode::kTls) << "mac is an alias of tls";
  EXPECT_EQ(options.security.data, SecurityMode::kTls);
  EXPECT_EQ(options.local_rank, 1);
}

}  // namespace
}  // namespace hora
