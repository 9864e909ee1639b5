#include "hora/net/network_thread.h"

#include <sys/eventfd.h>
#include <unistd.h>

#include <cerrno>
#include <cstdint>
#include <cstdlib>
#include <cstring>
#include <exception>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/base/service_thread.h"

namespace hora {

Status NetworkThread::Start(const char* name, std::function<void()> body) {
  wake_ = UniqueFd(eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK));
  if (!wake_.valid()) {
    return Error(StatusCode::kResource, "cannot create the eventfd of the thread {}: {}", name,
                 std::strerror(errno));
  }
  try {
    thread_ = StartServiceThread(name, [run = std::move(body), name] {
      try {
        run();
      } catch (const std::exception& failure) {
        Log(LogLevel::kError, -1,
            fmt::format("the thread {} failed; aborting the process: {}", name, failure.what()));
        std::abort();
      }
    });
  } catch (const std::exception& failure) {
    return Error(StatusCode::kResource, "cannot start the thread {}: {}", name, failure.what());
  }
  return Status::Ok();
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
