#include "hora/net/socket/io.h"

#include <poll.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <cerrno>
#include <cstring>

#include "hora/base/cancellation.h"
#include "hora/base/format.h"

#if defined(__SANITIZE_THREAD__)
#define HORA_HAS_THREAD_SANITIZER
#elif defined(__has_feature)
#if __has_feature(thread_sanitizer)
#define HORA_HAS_THREAD_SANITIZER
#endif
#endif

#if defined(HORA_HAS_THREAD_SANITIZER)
// GCC declares this function of the sanitizer's runtime as a built-in, and no header has it.
extern "C" void __tsan_read_range(void* address, long bytes);
#endif

namespace hora {
namespace {

// ENOMEM and ENOBUFS are transient too: no data is lost, and the peer has not failed.
bool IsTransient(int error) { return error == EAGAIN || error == ENOMEM || error == ENOBUFS; }

template <class Call>
Result<std::size_t> Transfer(Call call, std::span<const iovec> buffers) {
  msghdr message{.msg_iov = const_cast<iovec*>(buffers.data()), .msg_iovlen = buffers.size()};
  const ssize_t done = TEMP_FAILURE_RETRY(call(message));
  if (done > 0) return static_cast<std::size_t>(done);
  if (done == 0) return Fail(Status(StatusCode::kPeerFailed, "connection closed by peer"));
  if (IsTransient(errno)) return 0;
  // EPIPE follows the peer's orderly close, or an error that has been reported.
  const auto reason = errno == EPIPE ? ErrorReason::kUnspecified : ErrorReason::kConnectionReset;
  return Fail(Error(StatusCode::kPeerFailed, "the connection is broken: {}", std::strerror(errno))
                  .WithReason(reason));
}

// ThreadSanitizer records the reads of sendmsg when the call returns, and may then report a race
// with the handling of the peer's reply. Its option intercept_send=0 turns those records off, and
// this function makes them before the call instead. The kernel may take fewer bytes, but the caller
// must keep all of them unchanged until it knows how many.
void RecordReads([[maybe_unused]] std::span<const iovec> buffers) {
#if defined(HORA_HAS_THREAD_SANITIZER)
  for (const iovec& buffer : buffers) __tsan_read_range(buffer.iov_base, buffer.iov_len);
#endif
}

}  // namespace

Result<std::size_t> SendSome(int fd, std::span<const iovec> buffers, bool continues) {
  RecordReads(buffers);
  const int flags = MSG_NOSIGNAL | MSG_DONTWAIT | (continues ? MSG_MORE : 0);
  return Transfer([=](const msghdr& message) { return sendmsg(fd, &message, flags); }, buffers);
}

Result<std::size_t> ReceiveSome(int fd, std::span<const iovec> buffers) {
  return Transfer([fd](msghdr& message) { return recvmsg(fd, &message, MSG_DONTWAIT); }, buffers);
}

Result<std::size_t> SendSome(int fd, std::span<const std::byte> bytes, bool continues) {
  const iovec buffer{const_cast<std::byte*>(bytes.data()), bytes.size()};
  return SendSome(fd, std::span(&buffer, 1), continues);
}

Result<std::size_t> ReceiveSome(int fd, std::span<std::byte> into) {
  const iovec buffer{into.data(), into.size()};
  return ReceiveSome(fd, std::span(&buffer, 1));
}

int PollTimeoutMs(TimePoint deadline) {
  const TimePoint now = Now();
  if (deadline <= now) return 0;
  if (deadline - now > std::chrono::hours(1)) return 3'600'000;
  return static_cast<int>(std::chrono::ceil<std::chrono::milliseconds>(deadline - now).count());
}

bool AwaitSocket(int fd, short events, TimePoint deadline) {
  for (;;) {
    pollfd waiting{fd, events, 0};
    if (poll(&waiting, 1, PollTimeoutMs(NextCancellationCheck(deadline))) > 0) return true;
    if (Now() >= deadline || !CheckCancelled().ok()) return false;
  }
}

bool AwaitSocket(int fd, short events, RunningDeadline& deadline) {
  for (;;) {
    const bool is_ready = AwaitSocket(fd, events, deadline.next_check());
    const bool has_passed = deadline.HasPassed();
    if (is_ready || has_passed || !CheckCancelled().ok()) return is_ready;
  }
}

bool IsReady(int fd, short events) {
  pollfd entry{fd, events, 0};
  return poll(&entry, 1, 0) > 0;
}

bool HasClosed(int fd) {
  pollfd entry{fd, POLLRDHUP, 0};
  return poll(&entry, 1, 0) > 0 && (entry.revents & (POLLRDHUP | POLLHUP | POLLERR)) != 0;
}

bool IsListening(int fd) {
  int listening = 0;
  socklen_t length = sizeof(listening);
  return getsockopt(fd, SOL_SOCKET, SO_ACCEPTCONN, &listening, &length) == 0 && listening != 0;
}

bool EpollControl(int epoll, int operation, int fd, std::uint32_t events, std::uint64_t id) {
  epoll_event event{.events = events, .data = {.u64 = id}};
  return epoll_ctl(epoll, operation, fd, &event) == 0;
}

Status WithPeerName(const std::string& peer, const Status& cause) {
  return Error(cause, "{}: {}", peer, cause.message());
}

void ResetOnClose(int fd) {
  const linger immediately{.l_onoff = 1, .l_linger = 0};
  setsockopt(fd, SOL_SOCKET, SO_LINGER, &immediately, sizeof(immediately));
}

UniqueFd OpenAbstractSocket(const std::string& name,
                            int (*attach)(int, const sockaddr*, socklen_t)) {
  sockaddr_un address{.sun_family = AF_UNIX};
  const std::size_t length = name.copy(address.sun_path + 1, sizeof(address.sun_path) - 1);
  UniqueFd fd(socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0));
  const auto bytes = static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + length);
  if (fd.valid() && attach(fd.get(), reinterpret_cast<const sockaddr*>(&address), bytes) == 0) {
    return fd;
  }
  return {};
}

}  // namespace hora
