// The contexts of a TcpTransport, their completions, and the callbacks that are due.
#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <unordered_map>
#include <vector>

#include "hora/base/mutex.h"
#include "hora/net/transport/transport.h"

namespace hora {

// Control contexts have their own connections only if their security mode differs.
enum class Plane : std::uint8_t { kData, kControl };

// Hands completions to an endpoint, which takes them without waiting for I/O. Thread-safe.
class CompletionQueue {
 public:
  bool has_completions() const { return has_completions_.load(); }
  void Push(Completion completion);
  void Take(std::vector<Completion>& completions);

 private:
  Mutex mutex_;
  std::vector<Completion> completions_ HORA_GUARDED_BY(mutex_);
  std::atomic<bool> has_completions_{false};
};

// Exists from the first message or from Open, whichever comes first, until the endpoint is gone.
struct TransportContext {
  std::uint64_t id = 0;
  Plane plane = Plane::kData;
  EndpointOptions options;  // constant once the context is open
  bool is_open = false;
  std::uint64_t retired_below = 0;
  std::size_t unmatched_messages = 0;
  CompletionQueue completions;
  bool is_wake_due = false;
  std::atomic<int> running_callbacks{0};  // includes the due ones
};

// Owns the contexts. The transport's lock guards the table and, except for their thread-safe
// members, the contexts.
class ContextTable {
 public:
  struct Callback {
    TransportContext* context = nullptr;
    int failed_peer = -1;  // -1 selects `wake`
    Status cause{};
  };

  // Creates the context if it is new. Returns null if it has been closed.
  TransportContext* Find(Plane plane, std::uint64_t id);
  // Drops the due callbacks, and returns the context, which the caller keeps until none is running.
  std::unique_ptr<TransportContext> Close(TransportContext& context);

  void Complete(TransportContext& context, Completion completion);
  void Wake(TransportContext& context);
  void ReportFailure(TransportContext& context, int peer, const Status& cause);

  bool has_callbacks() const { return !due_.empty(); }
  // The caller must release the lock and then pass the result to Run.
  std::vector<Callback> TakeCallbacks();
  static void Run(const std::vector<Callback>& callbacks);

 private:
  // By plane, so that a message with a weaker security mode never reaches a control context.
  std::array<std::unordered_map<std::uint64_t, std::unique_ptr<TransportContext>>, 2> contexts_;
  std::vector<Callback> due_;
};

}  // namespace hora
