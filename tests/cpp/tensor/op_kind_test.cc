#include "hora/tensor/op_kind.h"

#include <gtest/gtest.h>

#include <vector>

namespace hora {
namespace {

using Kinds = std::vector<OpKind>;

Kinds KindsWith(bool OpTraits::*property) {
  Kinds kinds;
  for (int number = 0; number < kOpKindCount; ++number) {
    const auto kind = static_cast<OpKind>(number);
    if (TraitsOf(kind).*property) kinds.push_back(kind);
  }
  return kinds;
}

TEST(OpTraits, OnlyReductionsAndBroadcastUseTheirArguments) {
  using enum OpKind;
  EXPECT_EQ(KindsWith(&OpTraits::reduces), (Kinds{kAllreduce, kReducescatter}));
  EXPECT_EQ(KindsWith(&OpTraits::has_root), (Kinds{kBroadcast}));
}

// The negotiator, the fusion planner and the executor rely on these implications.
TEST(OpTraits, PropertiesOfEachKindAreConsistent) {
  for (int number = 0; number < kOpKindCount; ++number) {
    const OpTraits traits = TraitsOf(static_cast<OpKind>(number));
    SCOPED_TRACE(traits.name);
    EXPECT_FALSE(traits.name.empty());
    EXPECT_TRUE(traits.fuses || !traits.allows_groups);
    EXPECT_TRUE(traits.output_per_rank || !traits.has_uneven_rows());
    EXPECT_FALSE(traits.fuses && traits.rows == OpTraits::Rows::kSplits);
    EXPECT_TRUE(traits.has_tensors || !(traits.reduces || traits.has_root || traits.fuses));
  }
}

TEST(OpKind, UnknownNumberHasAName) {
  EXPECT_EQ(ToString(static_cast<OpKind>(kOpKindCount)), "unknown operation");
}

}  // namespace
}  // namespace hora
