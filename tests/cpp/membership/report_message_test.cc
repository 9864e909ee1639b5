#include "hora/membership/reporting/report_message.h"

#include <cstddef>
#include <span>
#include <vector>

#include "gtest/gtest.h"

namespace hora {
namespace {

const ReportRequest kSampleRequest{.id = 7,
                                   .kind = ReportRequest::Kind::kSetDefault,
                                   .with_stacks = true,
                                   .timeout = std::chrono::seconds(2),
                                   .target = 3,
                                   .ttl = std::chrono::seconds(5),
                                   .key = "key",
                                   .value = "value"};
const ReportReply kSampleReply{
    .id = 7,
    .reports = {{.rank = 2, .state = ReportState::kOk, .pid = 9, .host = "h1", .json = "{}"},
                {.rank = 3, .state = ReportState::kExited, .stack = "frame"}}};

TEST(ReportMessageTest, MessagesSurviveARoundTrip) {
  EXPECT_EQ(DecodeReportRequest(Encode(kSampleRequest)).value(), kSampleRequest);
  EXPECT_EQ(DecodeReportReply(Encode(kSampleReply)).value(), kSampleReply);
}

TEST(ReportMessageTest, TruncatedExtendedAndForeignMessagesAreRejected) {
  std::vector<std::byte> request = Encode(kSampleRequest), reply = Encode(kSampleReply);
  for (std::size_t size = 0; size < request.size(); ++size) {
    EXPECT_FALSE(DecodeReportRequest(std::span(request).first(size))) << size;
  }
  for (std::size_t size = 0; size < reply.size(); ++size) {
    EXPECT_FALSE(DecodeReportReply(std::span(reply).first(size))) << size;
  }
  EXPECT_EQ(DecodeReportReply(request).error().message(), "a report message has an invalid type");
  request[9] = std::byte{4};
  EXPECT_EQ(DecodeReportRequest(request).error().message(), "a report message has an invalid kind");
  reply.push_back({});
  EXPECT_EQ(DecodeReportReply(reply).error().message(), "a report message has an invalid length");
}

}  // namespace
}  // namespace hora
