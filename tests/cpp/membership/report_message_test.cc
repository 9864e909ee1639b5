#include "hora/membership/reporting/report_message.h"

#include <cstddef>
#include <span>
#include <vector>

#include "gtest/gtest.h"

#include "hora/membership/reporting/report_generated.h"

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

// A truncation that removes only padding leaves the message intact.
TEST(ReportMessageTest, TruncationNeverYieldsAnotherMessage) {
  const std::vector<std::byte> request = Encode(kSampleRequest), reply = Encode(kSampleReply);
  for (std::size_t size = 0; size < request.size(); ++size) {
    const auto decoded = DecodeReportRequest(std::span(request).first(size));
    EXPECT_TRUE(!decoded || (size + 4 > request.size() && *decoded == kSampleRequest)) << size;
  }
  for (std::size_t size = 0; size < reply.size(); ++size) {
    const auto decoded = DecodeReportReply(std::span(reply).first(size));
    EXPECT_TRUE(!decoded || (size + 4 > reply.size() && *decoded == kSampleReply)) << size;
  }
}

TEST(ReportMessageTest, ForeignMessagesAndInvalidFieldsAreRejected) {
  EXPECT_FALSE(DecodeReportReply(Encode(kSampleRequest)));
  EXPECT_FALSE(DecodeReportRequest(Encode(kSampleReply)));
  const ReportRequest request{.kind = static_cast<ReportRequest::Kind>(4)};
  EXPECT_EQ(DecodeReportRequest(Encode(request)).error().message(),
            "a report message has an invalid kind");
  const ReportReply reply{.reports = {{.state = static_cast<ReportState>(5)}}};
  EXPECT_EQ(DecodeReportReply(Encode(reply)).error().message(),
            "a report message has an invalid state");
}

TEST(ReportMessageTest, ReplyThatExpandsBeyondItsSizeIsRejected) {
  flatbuffers::FlatBufferBuilder to;
  const auto text = to.CreateString(std::string(1000, 'x'));
  const std::vector reports{membership::report::CreateReport(to, 0, 0, 0, text, text, text)};
  to.Finish(membership::report::CreateReply(to, 7, to.CreateVector(reports)), "HRRP");
  const auto bytes = std::as_bytes(std::span(to.GetBufferPointer(), to.GetSize()));
  EXPECT_EQ(DecodeReportReply(bytes).error().message(), "a report message has an invalid length");
}

}  // namespace
}  // namespace hora
