// Fuzzes the decoders of the report service's requests and replies.
#include "fuzz_input.h"
#include "hora/membership/reporting/report_message.h"

int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace hora;
  const auto bytes = std::as_bytes(std::span(data, size));
  if (const Result<ReportRequest> request = DecodeReportRequest(bytes)) {
    fuzz::Require(DecodeReportRequest(Encode(*request)) == *request);
  }
  if (const Result<ReportReply> reply = DecodeReportReply(bytes)) {
    fuzz::Require(DecodeReportReply(Encode(*reply)) == *reply);
    for (const CollectedReport& report : reply->reports)
      fuzz::Require(!ToString(report.state).empty());
  }
  return 0;
}
