#include "hora/net/network_thread.h"

#include <pthread.h>
#include <sys/eventfd.h>
#include <unistd.h>

#include <cerrno>
#include <csignal>
#include <cstdint>
#include <cstdlib>
#include <cstring>
#include <exception>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/logging.h"

namespace hora {

Status NetworkThread::Start(const char* name, std::function<void()> body) {
  wake_ = UniqueFd(eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK));
  if (!wake_.valid()) {
    return Error(StatusCode::kResource, "cannot create the eventfd of the thread {}: {}", name,
                 std::strerror(errno));
  }
  Status status;
  // Leave signals to the application's threads, which may rely on being interrupted.
  sigset_t all;
  sigset_t before;
  sigfillset(&all);
  pthread_sigmask(SIG_SETMASK, &all, &before);
  try {
    thread_ = std::jthread([run = std::move(body), name] {
      pthread_setname_np(pthread_self(), name);
      try {
        run();
      } catch (const std::exception& failure) {
        Log(LogLevel::kError, -1,
            fmt::format("the thread {} failed; aborting the process: {}", name, failure.what()));
        std::abort();
      }
    });
  } catch (const std::exception& failure) {
    status = Error(StatusCode::kResource, "cannot start the thread {}: {}", name, failure.what());
  }
  pthread_sigmask(SIG_SETMASK, &before, nullptr);
  return status;
}

void NetworkThread::Stop() {
  stopping_.store(true);
  if (!thread_.joinable()) return;
  Wake();
  thread_.join();
}

void NetworkThread::Wake() const {
  const std::uint64_t one = 1;
  [[maybe_unused]] const ssize_t written = write(wake_.get(), &one, sizeof(one));
}

void NetworkThread::ClearWake() const {
  std::uint64_t count = 0;
  [[maybe_unused]] const ssize_t got = read(wake_.get(), &count, sizeof(count));
}

void NetworkThread::CloseInForkedChild() noexcept {
  if (wake_.valid()) close(wake_.get());
}

}  // namespace hora
