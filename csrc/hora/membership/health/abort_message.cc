#include "hora/membership/health/abort_message.h"

#include <cstring>

#include "hora/base/format.h"
#include "hora/base/status_record.h"

namespace hora {
namespace {

// Sent as raw bytes.
struct AbortRecord {
  std::int32_t origin = -1;
  StatusRecord error;
};
static_assert(sizeof(AbortRecord) == 780);

}  // namespace

std::vector<std::byte> Encode(const AbortMessage& message) {
  const AbortRecord record{.origin = message.origin, .error = StatusRecord::From(message.cause)};
  const auto bytes = std::as_bytes(std::span(&record, 1));
  return {bytes.begin(), bytes.end()};
}

Result<AbortMessage> DecodeAbortMessage(std::span<const std::byte> bytes) {
  AbortRecord record;
  if (bytes.size() != sizeof(record)) {
    return Fail(Error(StatusCode::kInternal, "sent an abort of {} bytes", bytes.size()));
  }
  std::memcpy(&record, bytes.data(), sizeof(record));
  if (!record.error.IsValid()) {
    return Fail(Error(StatusCode::kInternal,
                      "sent an invalid abort with code {} and {} bytes of text",
                      static_cast<int>(record.error.code), record.error.text_bytes));
  }
  return AbortMessage{.origin = record.origin, .cause = record.error.ToStatus()};
}

}  // namespace hora
