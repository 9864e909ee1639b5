// Tracks whether the calling thread polls a transport, so that nested code can stop polling.
#pragma once

#include <optional>
#include <utility>

#include "hora/base/handoff.h"
#include "hora/base/wait.h"
#include "hora/net/transport/transport.h"

namespace hora {

// A Transport::PollingScope that a Pause further down the call stack can suspend. Does nothing if
// `transport` is null or the thread is already polling. A background thread does not poll either:
// it sleeps until the transport's thread has completed a message.
class ThreadPolling {
 public:
  // Hands the network back to the transport's thread. Code that may block needs a Pause, because no
  // message of any group would move otherwise.
  class Pause {
   public:
    Pause() : paused_(static_cast<ThreadPolling*>(std::exchange(current(), nullptr))) {
      if (paused_ != nullptr) paused_->scope_.reset();
    }
    ~Pause() {
      if (paused_ != nullptr) paused_->Begin();
    }
    Pause(const Pause&) = delete;
    Pause& operator=(const Pause&) = delete;

   private:
    ThreadPolling* const paused_;
  };

  explicit ThreadPolling(Transport* transport) : transport_(transport) {
    if (transport_ != nullptr && current() == nullptr && !IsBackgroundThread()) Begin();
  }
  ~ThreadPolling() {
    if (scope_) current() = nullptr;
  }
  ThreadPolling(const ThreadPolling&) = delete;
  ThreadPolling& operator=(const ThreadPolling&) = delete;

 private:
  void Begin() {
    scope_.emplace(transport_);
    current() = this;
  }

  // The object that polls. It follows a task to another thread.
  static void*& current() { return TaskLocalPointer(); }

  Transport* const transport_;
  std::optional<Transport::PollingScope> scope_;
};

}  // namespace hora
