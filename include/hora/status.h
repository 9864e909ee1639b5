// Error values. hora's C++ API reports errors with these types, and not with exceptions.
#pragma once

#include <cstdio>
#include <cstdlib>
#include <optional>
#include <string>
#include <utility>
#include <vector>

// Programs write hora::Status. The library has internal classes with the same names, so its own
// sources see v1 as an ordinary namespace. The symbols are the same in both cases.
#ifdef HORA_IMPLEMENTS_API
#define HORA_API_NAMESPACE v1
#else
#define HORA_API_NAMESPACE inline v1
#endif

namespace hora::HORA_API_NAMESPACE {

// A communicator stays usable after kInvalidArgument, kMismatch and kTimeout.
enum class StatusCode {
  kOk = 0,
  kInvalidArgument = 1,  // an argument or an environment variable of this rank is invalid
  kMismatch = 2,         // the ranks disagree about an operation; all ranks get this error
  kPeerFailed = 3,       // another rank has died, has aborted or is unreachable
  kStalled = 4,          // a rank has not started an operation within the communicator's timeout
  kShutDown = 5,         // this rank, or a rank that the operation needs, has shut down
  kNotInitialized = 6,   // a forked child has used a communicator of its parent
  kTimeout = 7,          // Init or Work::WaitFor has timed out
  kResource = 8,         // out of memory, file descriptors or another system resource
  kInternal = 9,         // a bug in hora
};

// Success, or an error with a message for people. Programs should branch on code() and ranks().
class [[nodiscard]] Status {
 public:
  Status() = default;  // success
  Status(StatusCode code, std::string message, std::vector<int> ranks = {})
      : code_(code), message_(std::move(message)), ranks_(std::move(ranks)) {}

  bool ok() const { return code_ == StatusCode::kOk; }
  StatusCode code() const { return code_; }
  const std::string& message() const { return message_; }
  // Returns the ranks that have caused the error, as ranks of the job. Empty if they are unknown.
  const std::vector<int>& ranks() const { return ranks_; }

 private:
  StatusCode code_ = StatusCode::kOk;
  std::string message_;
  std::vector<int> ranks_;
};

// A value, or the error that has prevented it. Accessing the value of an error prints the error and
// aborts the process.
template <class T>
class [[nodiscard]] Result {
 public:
  explicit(false) Result(T value) : value_(std::move(value)) {}
  explicit(false) Result(Status error) : status_(std::move(error)) {}

  bool ok() const { return value_.has_value(); }
  const Status& status() const { return status_; }

  T& operator*() & { return CheckOk(), *value_; }
  const T& operator*() const& { return CheckOk(), *value_; }
  T operator*() && { return CheckOk(), std::move(*value_); }
  T* operator->() { return &**this; }
  const T* operator->() const { return &**this; }

 private:
  void CheckOk() const {
    if (ok()) return;
    std::fprintf(stderr, "hora: accessed the value of a failed Result: %s\n",
                 status_.message().c_str());
    std::abort();
  }

  Status status_;
  std::optional<T> value_;
};

}  // namespace hora::HORA_API_NAMESPACE
