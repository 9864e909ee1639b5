#include "hora/membership/store/job_attempt.h"

#include <gtest/gtest.h>

namespace hora {
namespace {

TEST(JobAttempt, ParsesTheNumberAtTheEndOfTheJobId) {
  EXPECT_EQ(JobAttempt::Of("a1b2").job, "a1b2");
  EXPECT_EQ(JobAttempt::Of("a1b2").number, 0u);
  EXPECT_EQ(JobAttempt::Of("a1b2#3").job, "a1b2");
  EXPECT_EQ(JobAttempt::Of("a1b2#3").number, 3u);
}

TEST(JobAttempt, InvalidSuffixIsPartOfTheJobName) {
  for (const char* name : {"", "#", "#3", "a#", "a#b", "a#3b", "a#-1", "a#99999999999999999999"}) {
    EXPECT_EQ(JobAttempt::Of(name).job, name);
    EXPECT_EQ(JobAttempt::Of(name).number, 0u);
  }
}

}  // namespace
}  // namespace hora
