#include "hora/queue/footprint.h"

#include <gtest/gtest.h>

#include <random>
#include <vector>

namespace hora {
namespace {

using Ranges = std::vector<Footprint::Range>;

bool ConflictAtSomeByte(const Ranges& first, const Ranges& second) {
  for (const Footprint::Range& a : first) {
    for (const Footprint::Range& b : second) {
      for (std::uintptr_t byte = a.begin; byte < a.end; ++byte) {
        if (b.begin <= byte && byte < b.end && (a.is_written || b.is_written)) return true;
      }
    }
  }
  return false;
}

bool TwoRangesConflict(const Ranges& ranges) {
  for (auto each = ranges.begin(); each != ranges.end(); ++each) {
    if (ConflictAtSomeByte({*each}, Ranges(ranges.begin(), each))) return true;
  }
  return false;
}

TEST(Footprint, ConflictsMatchAComparisonOfAllBytes) {
  std::mt19937 random(1);
  const auto random_ranges = [&] {
    Ranges ranges(random() % 5);
    for (Footprint::Range& each : ranges) {
      each.begin = 1 + random() % 40;
      each.end = each.begin + random() % 10;
      each.is_written = random() % 2 == 0;
    }
    return ranges;
  };
  for (int round = 0; round < 20'000; ++round) {
    const Ranges first = random_ranges(), added = random_ranges(), second = random_ranges();
    Footprint footprint(first);
    ASSERT_EQ(footprint.ConflictsWith(Footprint(second)), ConflictAtSomeByte(first, second));
    ASSERT_EQ(footprint.ConflictsWithItself(), TwoRangesConflict(first));
    footprint.Add(Footprint(added));
    ASSERT_EQ(Footprint(second).ConflictsWith(footprint),
              ConflictAtSomeByte(first, second) || ConflictAtSomeByte(added, second));
  }
}

TEST(Footprint, MissingBufferConflictsWithNothing) {
  const Footprint missing(Ranges{{.begin = 0, .end = 4, .is_written = true}});
  EXPECT_FALSE(missing.ConflictsWith(missing));
}

}  // namespace
}  // namespace hora
