#include "hora/membership/reporting/report_message.h"

#include <algorithm>

#include "hora/base/format.h"
#include "hora/membership/reporting/report_generated.h"

namespace hora {
namespace {

namespace report_schema = membership::report;

constexpr char kRequestIdentifier[] = "HRRQ", kReplyIdentifier[] = "HRRP";

std::uint32_t WireMilliseconds(std::chrono::milliseconds time) {
  return static_cast<std::uint32_t>(std::clamp<std::int64_t>(time.count(), 0, UINT32_MAX));
}

std::vector<std::byte> FinishedBytes(const flatbuffers::FlatBufferBuilder& builder) {
  const auto* bytes = reinterpret_cast<const std::byte*>(builder.GetBufferPointer());
  return {bytes, bytes + builder.GetSize()};
}

// Returns null if the buffer is malformed. Takes a vector, because FlatBuffers needs aligned data.
template <class Root>
const Root* VerifiedRoot(const std::vector<std::byte>& buffer, const char* identifier) {
  if (buffer.empty() || buffer.size() >= FLATBUFFERS_MAX_BUFFER_SIZE) return nullptr;
  flatbuffers::Verifier verifier(reinterpret_cast<const std::uint8_t*>(buffer.data()),
                                 buffer.size());
  return verifier.VerifyBuffer<Root>(identifier) ? flatbuffers::GetRoot<Root>(buffer.data())
                                                 : nullptr;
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
  flatbuffers::FlatBufferBuilder to;
  const auto root = report_schema::CreateRequest(
      to, request.id, static_cast<std::uint8_t>(request.kind), request.with_stacks,
      WireMilliseconds(request.timeout), request.target, WireMilliseconds(request.ttl),
      to.CreateString(request.key), to.CreateString(request.value));
  to.Finish(root, kRequestIdentifier);
  return FinishedBytes(to);
}

std::vector<std::byte> Encode(const ReportReply& reply) {
  flatbuffers::FlatBufferBuilder to;
  std::vector<flatbuffers::Offset<report_schema::Report>> reports;
  for (const CollectedReport& each : reply.reports) {
    reports.push_back(report_schema::CreateReport(
        to, each.rank, static_cast<std::uint8_t>(each.state), each.pid, to.CreateString(each.host),
        to.CreateString(each.json), to.CreateString(each.stack)));
  }
  to.Finish(report_schema::CreateReply(to, reply.id, to.CreateVector(reports)), kReplyIdentifier);
  return FinishedBytes(to);
}

Result<ReportRequest> DecodeReportRequest(std::span<const std::byte> bytes) {
  const std::vector<std::byte> buffer(bytes.begin(), bytes.end());
  const auto* from = VerifiedRoot<report_schema::Request>(buffer, kRequestIdentifier);
  if (from == nullptr) return Fail(InvalidField("type or layout"));
  const auto kind = static_cast<ReportRequest::Kind>(from->kind());
  if (kind > ReportRequest::Kind::kSetDefault) return Fail(InvalidField("kind"));
  return ReportRequest{.id = from->id(),
                       .kind = kind,
                       .with_stacks = from->with_stacks(),
                       .timeout = std::chrono::milliseconds(from->timeout_ms()),
                       .target = from->target(),
                       .ttl = std::chrono::milliseconds(from->ttl_ms()),
                       .key = from->key()->str(),
                       .value = from->value()->str()};
}

Result<ReportReply> DecodeReportReply(std::span<const std::byte> bytes) {
  const std::vector<std::byte> buffer(bytes.begin(), bytes.end());
  const auto* from = VerifiedRoot<report_schema::Reply>(buffer, kReplyIdentifier);
  if (from == nullptr) return Fail(InvalidField("type or layout"));
  ReportReply reply{.id = from->id()};
  // Strings may share bytes, so a small buffer could expand into a huge reply.
  std::size_t text_bytes = 0;
  for (const report_schema::Report* each : *from->reports()) {
    const auto state = static_cast<ReportState>(each->state());
    if (state > ReportState::kExited) return Fail(InvalidField("state"));
    text_bytes += std::size_t{each->host()->size()} + each->json()->size() + each->stack()->size();
    if (text_bytes > bytes.size()) return Fail(InvalidField("length"));
    reply.reports.push_back({each->rank(), state, each->pid(), each->host()->str(),
                             each->json()->str(), each->stack()->str()});
  }
  return reply;
}

}  // namespace hora
