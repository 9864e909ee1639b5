// Runs callbacks on the network thread when file descriptors become readable.
#pragma once

#include <condition_variable>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <mutex>

#include "hora/base/result.h"
#include "hora/base/thread_annotations.h"
#include "hora/base/unique_fd.h"

namespace hora {

// Implements PeerNetwork::Watch. The network thread polls fd() and calls Dispatch. The other
// methods are thread-safe and take effect without an explicit wake-up.
class FdWatcher {
 public:
  static Result<std::unique_ptr<FdWatcher>> Open();

  int fd() const { return epoll_.get(); }  // readable when Dispatch has work
  void Dispatch();                         // calls `ready` for each readable descriptor

  void Watch(int fd, std::function<void()> ready);
  void Rearm(int fd);
  void Unwatch(int fd);  // waits for a running `ready` to return

 private:
  struct Watched {
    std::uint64_t id = 0;  // unlike descriptors, ids are never reused
    std::shared_ptr<const std::function<void()>> ready;
  };

  explicit FdWatcher(UniqueFd epoll) : epoll_(std::move(epoll)) {}
  bool Control(int operation, int fd, std::uint64_t id);

  const UniqueFd epoll_;
  std::mutex mutex_;
  std::condition_variable callback_done_;
  std::map<int, Watched> by_fd_ HORA_GUARDED_BY(mutex_);
  std::map<std::uint64_t, int> fd_by_id_ HORA_GUARDED_BY(mutex_);
  std::uint64_t next_id_ HORA_GUARDED_BY(mutex_) = 1;
  std::uint64_t running_id_ HORA_GUARDED_BY(mutex_) = 0;  // 0 if no callback is running
};

}  // namespace hora
