#include "hora/membership/health/abort_message.h"

#include <gtest/gtest.h>

#include <cstring>
#include <string>

#include "hora/base/status_record.h"

namespace hora {
namespace {

TEST(AbortMessage, KeepsItsCauseAndOrigin) {
  const AbortMessage message{3, Status(StatusCode::kStalled, "rank 3 waits for 'w'")};
  EXPECT_EQ(DecodeAbortMessage(Encode(message)).value(), message);
}

TEST(AbortMessage, TruncatesALongText) {
  const AbortMessage message{0, Status(StatusCode::kInternal, std::string(5000, 'x'))};
  EXPECT_EQ(DecodeAbortMessage(Encode(message))->cause.message(),
            std::string(StatusRecord::kMaxTextBytes, 'x'));
}

TEST(AbortMessage, RejectsInvalidFields) {
  const auto error_after = [](const auto& change) {
    const Status cause(StatusCode::kInternal, "why");
    std::vector<std::byte> bytes = Encode(AbortMessage{0, cause});
    StatusRecord record = StatusRecord::From(cause);
    change(record);
    std::memcpy(bytes.data() + sizeof(std::int32_t), &record, sizeof(record));
    return DecodeAbortMessage(bytes).error();
  };
  EXPECT_EQ(error_after([](StatusRecord& r) { r.code = 0; }).code(), StatusCode::kInternal);
  EXPECT_EQ(error_after([](StatusRecord& r) { r.code = 10; }).message(),
            "sent an invalid abort with code 10 and 3 bytes of text");
  EXPECT_FALSE(error_after([](StatusRecord& r) { r.text_bytes = 513; }).ok());
  EXPECT_EQ(DecodeAbortMessage({}).error().message(), "sent an abort of 0 bytes");
}

}  // namespace
}  // namespace hora
