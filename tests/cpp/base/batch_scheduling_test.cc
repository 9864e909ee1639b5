#include "hora/base/batch_scheduling.h"

#include <gtest/gtest.h>

#include <thread>

#include "hora/base/service_thread.h"

namespace hora {
namespace {

TEST(BatchSchedulingScope, ChangesOnlyTheDefaultPolicyOfItsOwnThread) {
  if (sched_getscheduler(0) != SCHED_OTHER) GTEST_SKIP() << "the test runs with another policy";
  for (const int policy : {SCHED_OTHER, SCHED_IDLE}) {
    const std::jthread thread([policy] {
      const sched_param parameters{};
      ASSERT_EQ(sched_setscheduler(0, policy, &parameters), 0);
      const auto expect_original_policy = [policy] { EXPECT_EQ(sched_getscheduler(0), policy); };
      for (const bool is_enabled : {false, true}) {
        const BatchSchedulingScope batch(is_enabled);
        StartServiceThread("hora-test", expect_original_policy).join();
        EXPECT_EQ(sched_getscheduler(0),
                  is_enabled && policy == SCHED_OTHER ? SCHED_BATCH : policy);
      }
      StartServiceThread("hora-test", expect_original_policy).join();
      expect_original_policy();
    });
  }
}

}  // namespace
}  // namespace hora
