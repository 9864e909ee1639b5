// Status: the outcome of an operation. Errors are passed as values, into handles and to other
// ranks, and become exceptions only in the Python bindings.
#pragma once

#include <cstdint>
#include <memory>
#include <string>
#include <string_view>

#include "hora/base/rank_set.h"

namespace hora {

// Selects the Python exception class. The values of both enums are part of the wire format:
// append, never renumber.
enum class StatusCode : std::uint8_t {
  kOk = 0,
  kInvalidArgument = 1,  // invalid call on this rank, reported before anything is submitted
  kMismatch = 2,         // ranks disagree about an operation; reported on every rank
  kPeerFailed = 3,       // another rank died or is unreachable
  kStalled = 4,          // a rank did not submit an operation before the stall timeout
  kShutDown = 5,         // this rank, or a rank that the operation needs, has shut down
  kNotInitialized = 6,   // called before init or after shutdown
  kTimeout = 7,          // a wait reached its deadline
  kResource = 8,         // out of memory, file descriptors or another system resource
  kInternal = 9,         // a violated invariant of hora itself
};

// The specific cause of an error. "The ranks" below are Status::ranks(). Mirrored in errors.py.
enum class ErrorReason : std::uint8_t {
  kUnspecified = 0,
  kNeverSubmitted = 1,       // the ranks did not submit an operation
  kUnreachable = 2,          // this rank could not connect to the ranks
  kPeerInitFailed = 3,       // the ranks, if known, failed to initialize
  kPeerExited = 4,           // the ranks, if known, exited or lost their host
  kTensorCountMismatch = 5,  // the ranks submitted groups with different numbers of tensors
  kShapeMismatch = 6,        // the ranks submitted different shapes
  kConnectionReset = 7,      // the network has ended a connection; the peer may still be running
};

std::string_view ToString(StatusCode code);

// These functions validate a value that came from another process.
constexpr bool IsErrorCode(unsigned value) {
  return value != 0 && value <= static_cast<unsigned>(StatusCode::kInternal);
}
constexpr bool IsErrorReason(unsigned value) {
  return value <= static_cast<unsigned>(ErrorReason::kConnectionReset);
}

// An immutable value that is cheap to copy; an OK status does not allocate. The message is for
// people. Code branches on code(), reason() and ranks() only.
class [[nodiscard]] Status {
 public:
  Status() = default;
  Status(StatusCode code, std::string message, ErrorReason reason = ErrorReason::kUnspecified,
         RankSet ranks = {});

  static Status Ok() { return {}; }

  bool ok() const { return code_ == StatusCode::kOk; }
  StatusCode code() const { return code_; }
  ErrorReason reason() const { return details().reason; }
  const RankSet& ranks() const { return details().ranks; }  // global ranks
  const std::string& message() const { return details().message; }

  // These methods return a copy in which only the given fields differ.
  Status WithMessage(std::string message) const;
  Status WithReason(ErrorReason reason, RankSet ranks = {}) const;

  // Returns "MISMATCH: allreduce 'w': ...", for logs.
  std::string ToString() const;

  friend bool operator==(const Status& a, const Status& b) {
    return a.code_ == b.code_ && a.details() == b.details();
  }

 private:
  struct Details {
    std::string message;
    ErrorReason reason = ErrorReason::kUnspecified;
    RankSet ranks;

    friend bool operator==(const Details&, const Details&) = default;
  };

  const Details& details() const;

  StatusCode code_ = StatusCode::kOk;
  std::shared_ptr<const Details> details_;  // null in Ok()
};

}  // namespace hora
