#include "hora/engine/batch_scheduling.h"

#include <gtest/gtest.h>

#include <thread>

namespace hora {
namespace {

TEST(BatchSchedulingScope, ChangesOnlyTheDefaultPolicyAndRestoresIt) {
  if (sched_getscheduler(0) != SCHED_OTHER) GTEST_SKIP() << "the test runs with another policy";
  for (const int policy : {SCHED_OTHER, SCHED_IDLE}) {
    const std::jthread thread([policy] {
      const sched_param parameters{};
      ASSERT_EQ(sched_setscheduler(0, policy, &parameters), 0);
      for (const bool is_enabled : {true, false}) {
        const BatchSchedulingScope batch(is_enabled);
        EXPECT_EQ(sched_getscheduler(0),
                  is_enabled && policy == SCHED_OTHER ? SCHED_BATCH : policy);
      }
    });
  }
}

}  // namespace
}  // namespace hora
