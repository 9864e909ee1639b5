#include "hora/membership/reporting/report_message.h"

#include <algorithm>
#include <concepts>
#include <utility>

#include "hora/base/format.h"
#include "hora/net/socket/byte_order.h"

namespace hora {
namespace {

constexpr std::uint8_t kRequestType = 'Q', kReplyType = 'R';

class FieldWriter {
 public:
  template <std::integral Number>
  void Put(Number number) {
    bytes.resize(bytes.size() + sizeof(number));
    StoreLittle(std::span(bytes).last(sizeof(number)), number);
  }
  void Put(std::chrono::milliseconds time) {
    Put(static_cast<std::uint32_t>(std::clamp<std::int64_t>(time.count(), 0, UINT32_MAX)));
  }
  void Put(const std::string& text) {
    Put(static_cast<std::uint32_t>(text.size()));
    const std::span<const std::byte> characters = std::as_bytes(std::span(text));
    bytes.insert(bytes.end(), characters.begin(), characters.end());
  }

  std::vector<std::byte> bytes;
};

// After the first invalid field, all methods return zero or empty values.
class FieldReader {
 public:
  explicit FieldReader(std::span<const std::byte> bytes) : rest_(bytes) {}

  template <std::integral Number>
  Number Take(const char* field) {
    const std::span<const std::byte> bytes = TakeBytes(sizeof(Number), field);
    return ok() ? LoadLittle<Number>(bytes) : Number{};
  }
  template <class Enum>
  Enum TakeEnum(Enum last, const char* field) {
    const auto value = Take<std::uint8_t>(field);
    Require(value <= static_cast<std::uint8_t>(last), field);
    return static_cast<Enum>(ok() ? value : 0);
  }
  std::chrono::milliseconds TakeTime(const char* field) {
    return std::chrono::milliseconds(Take<std::uint32_t>(field));
  }
  std::string TakeText(const char* field) {
    const std::span<const std::byte> bytes = TakeBytes(Take<std::uint32_t>(field), field);
    return {reinterpret_cast<const char*>(bytes.data()), bytes.size()};
  }

  void Require(bool is_valid, const char* field) {
    if (ok() && !is_valid) invalid_ = field;
  }
  bool ok() const { return invalid_ == nullptr; }
  Status Finish() {
    Require(rest_.empty(), "length");
    if (ok()) return Status::Ok();
    return Error(StatusCode::kInternal, "a report message has an invalid {}", invalid_);
  }

 private:
  std::span<const std::byte> TakeBytes(std::size_t count, const char* field) {
    Require(count <= rest_.size(), field);
    const std::span<const std::byte> bytes = rest_.first(ok() ? count : 0);
    rest_ = rest_.subspan(bytes.size());
    return bytes;
  }

  std::span<const std::byte> rest_;
  const char* invalid_ = nullptr;
};

}  // namespace

std::string_view ToString(ReportState state) {
  constexpr std::string_view kNames[] = {"ok", "stopped", "unresponsive", "unreachable", "exited"};
  return kNames[static_cast<std::size_t>(state)];
}

std::vector<std::byte> Encode(const ReportRequest& request) {
  FieldWriter out;
  out.Put(kRequestType);
  out.Put(request.id);
  out.Put(static_cast<std::uint8_t>(request.kind));
  out.Put(static_cast<std::uint8_t>(request.with_stacks));
  out.Put(request.timeout);
  out.Put(request.target);
  out.Put(request.ttl);
  out.Put(request.key);
  out.Put(request.value);
  return std::move(out.bytes);
}

std::vector<std::byte> Encode(const ReportReply& reply) {
  FieldWriter out;
  out.Put(kReplyType);
  out.Put(reply.id);
  out.Put(static_cast<std::uint32_t>(reply.reports.size()));
  for (const CollectedReport& report : reply.reports) {
    out.Put(report.rank);
    out.Put(static_cast<std::uint8_t>(report.state));
    out.Put(report.pid);
    out.Put(report.host);
    out.Put(report.json);
    out.Put(report.stack);
  }
  return std::move(out.bytes);
}

Result<ReportRequest> DecodeReportRequest(std::span<const std::byte> bytes) {
  FieldReader in(bytes);
  in.Require(in.Take<std::uint8_t>("type") == kRequestType, "type");
  ReportRequest request{.id = in.Take<std::uint64_t>("id"),
                        .kind = in.TakeEnum(ReportRequest::Kind::kSetDefault, "kind"),
                        .with_stacks = in.TakeEnum(true, "with_stacks"),
                        .timeout = in.TakeTime("timeout"),
                        .target = in.Take<int>("target"),
                        .ttl = in.TakeTime("ttl"),
                        .key = in.TakeText("key"),
                        .value = in.TakeText("value")};
  if (Status status = in.Finish(); !status.ok()) return Fail(std::move(status));
  return request;
}

Result<ReportReply> DecodeReportReply(std::span<const std::byte> bytes) {
  FieldReader in(bytes);
  in.Require(in.Take<std::uint8_t>("type") == kReplyType, "type");
  ReportReply reply{.id = in.Take<std::uint64_t>("id")};
  for (auto count = in.Take<std::uint32_t>("count"); count > 0 && in.ok(); --count) {
    reply.reports.push_back({.rank = in.Take<int>("rank"),
                             .state = in.TakeEnum(ReportState::kExited, "state"),
                             .pid = in.Take<int>("pid"),
                             .host = in.TakeText("host"),
                             .json = in.TakeText("json"),
                             .stack = in.TakeText("stack")});
  }
  if (Status status = in.Finish(); !status.ok()) return Fail(std::move(status));
  return reply;
}

}  // namespace hora
