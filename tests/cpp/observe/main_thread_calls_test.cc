#include "hora/observe/main_thread_calls.h"

#include <gtest/gtest.h>

namespace hora {
namespace {

TEST(MainThreadCalls, CountsItsOwnCallsAndTheTurnsAfterBackgroundCalls) {
  MainThreadCalls calls;
  calls.Start(Now());
  for (const bool is_background : {false, true, true, false, false, true, false, true}) {
    calls.Add(is_background);
  }
  EXPECT_EQ(calls.history.Read(Now()).calls, 4u);
  EXPECT_EQ(calls.turns.load(), 2u);
  calls.Start(Now());
  calls.Add(/*is_background=*/false);
  EXPECT_EQ(calls.turns.load(), 0u);
}

}  // namespace
}  // namespace hora
