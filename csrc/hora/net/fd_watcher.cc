#include "hora/net/fd_watcher.h"

#include <sys/epoll.h>

#include <array>
#include <cerrno>
#include <cstring>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/logging.h"

namespace hora {

Result<std::unique_ptr<FdWatcher>> FdWatcher::Open() {
  UniqueFd epoll(epoll_create1(EPOLL_CLOEXEC));
  if (!epoll.valid()) {
    return Fail(Error(StatusCode::kResource, "cannot create an epoll descriptor: {}",
                      std::strerror(errno)));
  }
  return std::unique_ptr<FdWatcher>(new FdWatcher(std::move(epoll)));
}

bool FdWatcher::Control(int operation, int fd, std::uint64_t id) {
  epoll_event event{.events = EPOLLIN | EPOLLRDHUP | EPOLLONESHOT, .data = {.u64 = id}};
  return epoll_ctl(epoll_.get(), operation, fd, &event) == 0;
}

void FdWatcher::Watch(int fd, std::function<void()> ready) {
  const std::lock_guard lock(mutex_);
  const std::uint64_t id = next_id_++;
  Watched& watched = by_fd_[fd];
  fd_by_id_.erase(watched.id);
  watched = {id, std::make_shared<const std::function<void()>>(std::move(ready))};
  fd_by_id_[id] = fd;
  if (Control(EPOLL_CTL_ADD, fd, id)) return;
  if (errno == EEXIST && Control(EPOLL_CTL_MOD, fd, id)) return;
  Log(LogLevel::kError, -1,
      fmt::format("descriptor {} cannot be watched: {}; see /proc/sys/fs/epoll/max_user_watches",
                  fd, std::strerror(errno)));
}

void FdWatcher::Rearm(int fd) {
  const std::lock_guard lock(mutex_);
  const auto found = by_fd_.find(fd);
  if (found != by_fd_.end()) Control(EPOLL_CTL_MOD, fd, found->second.id);
}

void FdWatcher::Unwatch(int fd) {
  std::unique_lock lock(mutex_);
  const auto found = by_fd_.find(fd);
  if (found == by_fd_.end()) return;
  const std::uint64_t id = found->second.id;
  Control(EPOLL_CTL_DEL, fd, id);  // fails harmlessly if `fd` is already closed
  fd_by_id_.erase(id);
  by_fd_.erase(found);
  // `ready` does not block, so this wait is short.
  callback_done_.wait(lock, [&] { return running_id_ != id; });
}

void FdWatcher::Dispatch() {
  std::array<epoll_event, 32> events;
  const int count = epoll_wait(epoll_.get(), events.data(), static_cast<int>(events.size()), 0);
  for (int i = 0; i < count; ++i) {
    const std::uint64_t id = events[static_cast<std::size_t>(i)].data.u64;
    std::shared_ptr<const std::function<void()>> ready;
    {
      const std::lock_guard lock(mutex_);
      const auto fd = fd_by_id_.find(id);
      if (fd == fd_by_id_.end()) continue;  // no longer watched
      ready = by_fd_[fd->second].ready;
      running_id_ = id;
    }
    (*ready)();
    {
      const std::lock_guard lock(mutex_);
      running_id_ = 0;
    }
    callback_done_.notify_all();
  }
}

}  // namespace hora
