#include "hora/engine/call_sequence.h"

#include <gtest/gtest.h>

#include "hora/negotiation/error_format.h"

namespace hora {
namespace {

std::string TextOf(std::uint64_t number) {
  return OpText(OpKind::kAlltoall, CallSequence::NameOf(number), "gather(root=0)");
}

TEST(CallSequence, DescribesOwnAndFutureCalls) {
  CallSequence calls;
  EXPECT_EQ(calls.Add("gather"), 1u);
  EXPECT_EQ(calls.Describe(TextOf(1) + " precedes " + TextOf(2)),
            "gather #1 precedes collective #2");
}

TEST(CallSequence, ResolvesAReusedNameToThePendingCall) {
  CallSequence calls;
  for (std::uint64_t i = 0; i < 2 * CallSequence::kNames; ++i) calls.Release(calls.Add("barrier"));
  const std::uint64_t number = calls.Add("scatter");
  EXPECT_EQ(CallSequence::NameOf(number), CallSequence::NameOf(1));
  EXPECT_EQ(calls.Describe(TextOf(1)), "scatter #" + std::to_string(number));
}

TEST(CallSequence, ResolvesANameThatSeveralUnreleasedCallsShare) {
  std::atomic<std::uint64_t> last_named{480};
  CallSequence calls(last_named);
  for (const char* call : {"gather", "scatter", "barrier"}) {
    for (std::uint64_t i = 0; i < CallSequence::kNames; ++i) calls.Add(call);
  }
  EXPECT_EQ(calls.Describe(TextOf(1)), "gather #1");
  last_named = 481;
  EXPECT_EQ(calls.Describe(TextOf(1) + ", " + TextOf(2)), "scatter #481, gather #2");
  EXPECT_EQ(calls.Describe(TextOf(1), /*first=*/1), "gather #1");
  calls.Release(481);
  EXPECT_EQ(calls.Describe(TextOf(1) + ", " + TextOf(2)), "barrier #961, scatter #482");
}

TEST(CallSequence, CancelsOnlyTheLastCall) {
  CallSequence calls;
  const std::uint64_t first = calls.Add("barrier");
  const std::uint64_t second = calls.Add("barrier");
  calls.Cancel(first);
  EXPECT_EQ(calls.last(), second);
  calls.Cancel(second);
  EXPECT_EQ(calls.last(), first);
}

TEST(CallSequence, LeavesOtherTextUnchanged) {
  for (const std::string text : {"", "<call ", "<call me>", "<call 99999999999999999999999>"}) {
    EXPECT_EQ(CallSequence().Describe(text), text);
  }
}

}  // namespace
}  // namespace hora
