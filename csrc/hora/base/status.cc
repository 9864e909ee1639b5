#include "hora/base/status.h"

#include <iterator>
#include <utility>

namespace hora {

Status::Status(StatusCode code, std::string message, ErrorReason reason, RankSet ranks)
    : code_(code),
      details_(std::make_shared<Details>(Details{std::move(message), reason, std::move(ranks)})) {}

const Status::Details& Status::details() const {
  static const auto* const empty = new Details;  // never destroyed: threads outlive main()
  return details_ != nullptr ? *details_ : *empty;
}

Status Status::WithMessage(std::string message) const {
  return {code_, std::move(message), reason(), ranks()};
}

Status Status::WithReason(ErrorReason reason, RankSet ranks) const {
  return {code_, message(), reason, std::move(ranks)};
}

std::string_view ToString(StatusCode code) {
  static constexpr std::string_view kCodeNames[] = {
      "OK",        "INVALID_ARGUMENT", "MISMATCH", "PEER_FAILED", "STALLED",
      "SHUT_DOWN", "NOT_INITIALIZED",  "TIMEOUT",  "RESOURCE",    "INTERNAL"};
  const auto index = static_cast<std::size_t>(code);
  return index < std::size(kCodeNames) ? kCodeNames[index] : "UNKNOWN";
}

std::string Status::ToString() const {
  std::string text(hora::ToString(code_));
  if (!message().empty()) text.append(": ").append(message());
  return text;
}

}  // namespace hora
