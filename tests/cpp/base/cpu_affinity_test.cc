#include "hora/base/cpu_affinity.h"

#include <gtest/gtest.h>
#include <sched.h>

namespace hora {
namespace {

cpu_set_t Allowed() {
  cpu_set_t allowed;
  CPU_ZERO(&allowed);
  EXPECT_EQ(sched_getaffinity(0, sizeof(allowed), &allowed), 0);
  return allowed;
}

TEST(CpuAffinity, LeavesATakenCoreAndRestoresTheMask) {
  const cpu_set_t before = Allowed();
  if (CPU_COUNT(&before) < 2) GTEST_SKIP() << "one core";
  const int here = CurrentCore();
  ASSERT_TRUE(CPU_ISSET(here, &before));
  EXPECT_TRUE(MoveToCore([&](int core) { return core == here; }));
  const cpu_set_t after = Allowed();
  EXPECT_TRUE(CPU_EQUAL(&before, &after));
}

TEST(CpuAffinity, StaysIfAllCoresAreTaken) {
  EXPECT_FALSE(MoveToCore([](int) { return true; }));
}

}  // namespace
}  // namespace hora
