// Wire format of the message that tells another host why a group was aborted.
#pragma once

#include <cstddef>
#include <span>
#include <vector>

#include "hora/base/result.h"

namespace hora {

struct AbortMessage {
  int origin = -1;  // the global rank that caused the abort
  Status cause;

  friend bool operator==(const AbortMessage&, const AbortMessage&) = default;
};

// Truncates the text of the cause to StatusRecord::kMaxTextBytes.
std::vector<std::byte> Encode(const AbortMessage& message);
// Accepts untrusted input. Returns kInternal ("sent ...") if a field is invalid.
Result<AbortMessage> DecodeAbortMessage(std::span<const std::byte> bytes);

}  // namespace hora
