#include "hora/negotiation/slot_history.h"

#include <gtest/gtest.h>

namespace hora {
namespace {

using Meaning = SlotHistory::Meaning;

SharedResponse Named(std::string name) {
  return std::make_shared<const Response>(Response{.name = std::move(name)});
}

TEST(SlotHistory, FindUsesAgreementsSeenBySender) {
  SlotHistory history;
  EXPECT_EQ(history.Find(0, 0).meaning, Meaning::kNone);
  history.Changed(0, 3);  // "a" is inserted
  EXPECT_EQ(history.Find(0, 2).meaning, Meaning::kNone);
  EXPECT_EQ(history.Find(0, 3).meaning, Meaning::kCurrent);
  history.Evicted(0, 5, Named("a"));  // "b" replaces "a"
  history.Changed(0, 5);
  history.Evicted(0, 8, Named("b"));  // "c" replaces "b"
  history.Changed(0, 8);
  EXPECT_EQ(history.last_change(), 8u);
  EXPECT_EQ(history.Find(0, 4).evicted->name, "a");
  EXPECT_EQ(history.Find(0, 7).evicted->name, "b");
  EXPECT_EQ(history.Find(0, 8).meaning, Meaning::kCurrent);
}

TEST(SlotHistory, ForgetDropsEvictionsSeenByAllChildren) {
  SlotHistory history;
  for (std::uint64_t sequence : {1u, 2u, 3u}) {
    history.Evicted(0, sequence, Named("x"));
    history.Changed(0, sequence);
  }
  history.Forget(2);
  EXPECT_EQ(history.size(), 1u);
  EXPECT_EQ(history.Find(0, 2).meaning, Meaning::kEvicted);
  history.Forget(3);
  EXPECT_EQ(history.Find(0, 2).meaning, Meaning::kNone);
}

}  // namespace
}  // namespace hora
