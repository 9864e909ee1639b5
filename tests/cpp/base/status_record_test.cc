#include "hora/base/status_record.h"

#include <gtest/gtest.h>

#include <string>

namespace hora {
namespace {

const Status kLateRanks(StatusCode::kStalled, "late", ErrorReason::kNeverSubmitted,
                        RankSet::Of({1, 3, 70000}));

TEST(StatusRecord, RoundTripKeepsEveryField) {
  EXPECT_EQ(StatusRecord::From(kLateRanks).ToStatus(), kLateRanks);
}

TEST(StatusRecord, KeepsTheLowestRanksAndWholeCharacters) {
  const std::string ascii(StatusRecord::kMaxTextBytes - 1, 'x');
  const Status large(StatusCode::kStalled, ascii + "é", ErrorReason::kNeverSubmitted,
                     RankSet::AllOf(1000));
  const Status read = StatusRecord::From(large).ToStatus();
  EXPECT_EQ(read.message(), ascii);
  EXPECT_EQ(read.ranks(), RankSet::AllOf(StatusRecord::kMaxRanks));
}

TEST(StatusRecord, FieldOutOfRangeYieldsInternalError) {
  for (void (*corrupt)(StatusRecord&) :
       {+[](StatusRecord& record) { record.code = 0; },
        +[](StatusRecord& record) { record.reason = 200; },
        +[](StatusRecord& record) { record.text_bytes = 513; },
        +[](StatusRecord& record) { record.rank_count = 65; },
        +[](StatusRecord& record) { record.ranks[0] = -1; },
        +[](StatusRecord& record) { record.ranks[1] = 1 << 30; }}) {
    StatusRecord record = StatusRecord::From(kLateRanks);
    corrupt(record);
    EXPECT_FALSE(record.IsValid());
    EXPECT_EQ(record.ToStatus().code(), StatusCode::kInternal);
  }
}

TEST(StatusRecord, NewMessageKeepsReasonAndRanks) {
  const Status read = StatusRecord::From(kLateRanks.WithMessage("other")).ToStatus();
  EXPECT_EQ(read.message(), "other");
  EXPECT_EQ(read.reason(), ErrorReason::kNeverSubmitted);
  EXPECT_EQ(read.ranks(), kLateRanks.ranks());
}

}  // namespace
}  // namespace hora
