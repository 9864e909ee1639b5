#include "hora/membership/reporting/report_message.h"

#include <utility>

#include "hora/base/format.h"
#include "hora/net/fields.h"

namespace hora {
namespace {

constexpr char kRequestType = 'Q', kReplyType = 'R';

void ForEachRequestField(auto& request, auto& visit) {
  visit(request.id, request.kind, request.with_stacks, request.timeout, request.target, request.ttl,
        request.key, request.value);
}

void ForEachReportField(auto& report, auto& visit) {
  visit(report.rank, report.state, report.pid, report.host, report.json, report.stack);
}

Status InvalidField(std::string_view field) {
  return Error(StatusCode::kInternal, "a report message has an invalid {}", field);
}

}  // namespace

std::string_view ToString(ReportState state) {
  constexpr std::string_view kNames[] = {"ok", "stopped", "unresponsive", "unreachable", "exited"};
  return kNames[static_cast<std::size_t>(state)];
}

std::vector<std::byte> Encode(const ReportRequest& request) {
  FieldWriter write;
  write(kRequestType);
  ForEachRequestField(request, write);
  return std::move(write.bytes);
}

std::vector<std::byte> Encode(const ReportReply& reply) {
  FieldWriter write;
  write(kReplyType, reply.id, static_cast<std::uint32_t>(reply.reports.size()));
  for (const CollectedReport& report : reply.reports) ForEachReportField(report, write);
  return std::move(write.bytes);
}

Result<ReportRequest> DecodeReportRequest(std::span<const std::byte> bytes) {
  FieldReader read(bytes);
  char type = 0;
  ReportRequest request;
  read(type);
  if (type != kRequestType) return Fail(InvalidField("type"));
  ForEachRequestField(request, read);
  if (request.kind > ReportRequest::Kind::kSetDefault) return Fail(InvalidField("kind"));
  if (!read.is_complete()) return Fail(InvalidField("length or flag"));
  return request;
}

Result<ReportReply> DecodeReportReply(std::span<const std::byte> bytes) {
  FieldReader read(bytes);
  char type = 0;
  std::uint32_t count = 0;
  ReportReply reply;
  read(type, reply.id, count);
  if (type != kReplyType) return Fail(InvalidField("type"));
  for (; count > 0 && read.ok(); --count) {
    ForEachReportField(reply.reports.emplace_back(), read);
    if (reply.reports.back().state > ReportState::kExited) return Fail(InvalidField("state"));
  }
  if (!read.is_complete()) return Fail(InvalidField("length"));
  return reply;
}

}  // namespace hora
