// The requests and replies of the report service. They are FlatBuffers (see report.fbs).
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "hora/base/result.h"

namespace hora {

// The first byte that a service sends on a Unix socket. Raise it if a message changes.
inline constexpr std::byte kReportProtocolVersion{2};
inline constexpr std::size_t kMaxReportRequestBytes = 128u << 10;

enum class ReportState : std::uint8_t {
  kOk,
  kStopped,       // by a signal or a debugger
  kUnresponsive,  // another rank of its host has answered, but this rank has not
  kUnreachable,   // no rank of its host has answered
  kExited,        // it has shut down or died
};
std::string_view ToString(ReportState state);

struct CollectedReport {
  int rank = 0;  // the global rank
  ReportState state = ReportState::kUnreachable;
  int pid = 0;  // 0 if unknown
  std::string host{};
  std::string json{};   // empty unless the state is kOk; for kSetDefault, the stored value
  std::string stack{};  // empty unless requested

  friend bool operator==(const CollectedReport&, const CollectedReport&) = default;
};

struct ReportRequest {
  enum class Kind : std::uint8_t {
    kRank,        // the report of the rank that receives the request
    kHost,        // the reports of its host
    kJob,         // the reports of all ranks
    kSetDefault,  // see SetDefaultAt
  };

  std::uint64_t id = 0;  // repeated in the reply
  Kind kind = Kind::kRank;
  bool with_stacks = false;
  std::chrono::milliseconds timeout{};  // the receiver replies with what it has after this time
  // These fields are for kSetDefault.
  int target = 0;  // a global rank
  std::chrono::milliseconds ttl{};
  std::string key{};
  std::string value{};

  friend bool operator==(const ReportRequest&, const ReportRequest&) = default;
};

struct ReportReply {
  std::uint64_t id = 0;
  std::vector<CollectedReport> reports{};

  friend bool operator==(const ReportReply&, const ReportReply&) = default;
};

std::vector<std::byte> Encode(const ReportRequest& request);
std::vector<std::byte> Encode(const ReportReply& reply);
// These functions accept untrusted input. They return kInternal if `bytes` is malformed or is the
// other type of message.
Result<ReportRequest> DecodeReportRequest(std::span<const std::byte> bytes);
Result<ReportReply> DecodeReportReply(std::span<const std::byte> bytes);

}  // namespace hora
