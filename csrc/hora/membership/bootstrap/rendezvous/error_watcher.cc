#include "hora/membership/bootstrap/rendezvous/error_watcher.h"

#include <sys/socket.h>
#include <unistd.h>

#include <atomic>
#include <chrono>
#include <string>
#include <system_error>
#include <thread>
#include <utility>

#include "hora/base/clock.h"
#include "hora/base/service_thread.h"
#include "hora/base/unique_fd.h"
#include "hora/membership/bootstrap/endpoint.h"
#include "hora/membership/bootstrap/rendezvous/notification.h"

namespace hora::bootstrap {
namespace {

constexpr Duration kWatcherJoinTimeout = std::chrono::seconds(2);
constexpr Duration kBroadcastDuration = std::chrono::seconds(5);
constexpr Duration kRebroadcastInterval = std::chrono::milliseconds(200);
constexpr Duration kLingerAfterBroadcast = std::chrono::seconds(1);

}  // namespace

// The threads share this state, because an abandoned thread outlives the watcher.
struct ErrorWatcher::Broadcaster {
  Bootstrap bootstrap;
  std::function<void()> unpublish;
  Notification closed;
  std::atomic<TimePoint> error_time{TimePoint()};  // set by the first thread with an error

  void Broadcast(const std::string& message) {
    const TimePoint start = Now();
    if (TimePoint none; !error_time.compare_exchange_strong(none, start)) return;
    unpublish();
    while (true) {
      BroadcastInitError(bootstrap.endpoint, -1, PeerReportedError(message));
      if (closed.WaitFor(kRebroadcastInterval) || Now() >= start + kBroadcastDuration) return;
      DropPendingConnections();
    }
  }

  // Disconnects the ranks that are queued on rank 0's listener, which no longer accepts them.
  void DropPendingConnections() const {
    while (UniqueFd(accept4(bootstrap.listen_fd, nullptr, nullptr, SOCK_CLOEXEC)).valid()) {
    }
  }
};

struct ErrorWatcher::Watch {
  std::shared_ptr<ErrorSource> source;
  std::shared_ptr<Notification> done;
  std::jthread thread;
};

ErrorWatcher::ErrorWatcher(const Bootstrap& bootstrap,
                           const std::vector<std::shared_ptr<ErrorSource>>& sources,
                           std::function<void()> unpublish)
    : owner_pid_(getpid()),
      broadcaster_(std::make_shared<Broadcaster>()),
      watches_(std::make_unique<std::vector<Watch>>()) {
  broadcaster_->bootstrap = bootstrap;
  broadcaster_->unpublish = std::move(unpublish);
  for (const std::shared_ptr<ErrorSource>& source : sources) {
    const auto done = std::make_shared<Notification>();
    const auto watch = [broadcaster = broadcaster_, source, done] {
      const std::string message = source->WaitForError();
      if (!message.empty()) broadcaster->Broadcast(message);
      done->Notify();
    };
    try {
      watches_->push_back({source, done, StartServiceThread("hora-init-error", watch)});
    } catch (const std::system_error&) {
      return;  // the engine cannot start its threads either, and reports that
    }
  }
}

ErrorWatcher::~ErrorWatcher() {
  if (getpid() != owner_pid_) {
    [[maybe_unused]] const auto* const leaked = watches_.release();  // the threads do not exist
    return;
  }
  const TimePoint error_time = broadcaster_->error_time.load();
  if (error_time != TimePoint() && broadcaster_->bootstrap.topology.rank == 0) {
    std::this_thread::sleep_until(error_time + kLingerAfterBroadcast);
  }
  broadcaster_->closed.Notify();
  for (const Watch& watch : *watches_) watch.source->CancelWait();
  for (Watch& watch : *watches_) {
    if (!watch.done->WaitFor(kWatcherJoinTimeout)) watch.thread.detach();
  }
}

}  // namespace hora::bootstrap
