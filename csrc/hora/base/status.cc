#include "hora/base/status.h"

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
  switch (code) {
    case StatusCode::kOk:
      return "OK";
    case StatusCode::kInvalidArgument:
      return "INVALID_ARGUMENT";
    case StatusCode::kMismatch:
      return "MISMATCH";
    case StatusCode::kPeerFailed:
      return "PEER_FAILED";
    case StatusCode::kStalled:
      return "STALLED";
    case StatusCode::kShutDown:
      return "SHUT_DOWN";
    case StatusCode::kNotInitialized:
      return "NOT_INITIALIZED";
    case StatusCode::kTimeout:
      return "TIMEOUT";
    case StatusCode::kResource:
      return "RESOURCE";
    case StatusCode::kInternal:
      return "INTERNAL";
  }
  return "UNKNOWN";
}

std::string Status::ToString() const {
  std::string text(hora::ToString(code_));
  if (!message().empty()) text.append(": ").append(message());
  return text;
}

}  // namespace hora
