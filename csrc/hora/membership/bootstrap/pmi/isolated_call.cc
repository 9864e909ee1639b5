#include "hora/membership/bootstrap/pmi/isolated_call.h"

#include <poll.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include <atomic>
#include <csignal>
#include <cstdlib>
#include <utility>
#include <vector>

#include "hora/base/service_thread.h"
#include "hora/base/unique_fd.h"
#include "hora/membership/bootstrap/files.h"
#include "hora/net/socket/io.h"

namespace hora::bootstrap {
namespace {

// Prepares a child that may live as long as its parent. It ignores the signals of the job, and
// closes the parent's descriptors, whose peers would otherwise never see their end.
void DetachChild(int kept) {
  sigset_t all;
  sigfillset(&all);
  sigprocmask(SIG_BLOCK, &all, nullptr);
  std::atexit([] { _exit(1); });  // skips the exit handlers of the parent
  for (const std::string& path : ListDirectory("/proc/self/fd", "*")) {
    const int fd = std::atoi(std::string(BaseName(path)).c_str());
    if (fd > STDERR_FILENO && fd != kept) close(fd);
  }
}

// Makes the exit of this process tell the child at the other end of `fd` to end, and wait for that.
void EndChildAtExit(UniqueFd fd) {
  static auto& children = *new std::vector<std::pair<pid_t, UniqueFd>>;  // with each one's parent
  children.emplace_back(getpid(), std::move(fd));
  std::atexit([] {
    const auto& [parent, socket] = children.back();
    RunningDeadline deadline(Now() + kFinalizeTimeout);
    if (parent == getpid() && shutdown(socket.get(), SHUT_WR) == 0)
      AwaitSocket(socket.get(), POLLIN, deadline);
    children.pop_back();
  });
}

}  // namespace

std::optional<std::string> RunIsolated(bool in_child, RunningDeadline& deadline,
                                       std::function<std::string()> call,
                                       const std::function<void()>& at_exit) {
  int ends[2];
  if (socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, ends) != 0) return "";
  UniqueFd reader(ends[0]);
  static std::atomic<bool> has_returned = false;  // read only in the child
  const auto run = [call, in_child, writer = ends[1]] {
    const std::string value = call();
    has_returned = in_child;
    send(writer, value.data(), value.size(), MSG_NOSIGNAL);
    if (!in_child) close(writer);
  };
  const pid_t parent = getpid(), child = in_child ? fork() : -1;
  if (child == 0) {
    if (fork() != 0) _exit(0);  // the program may wait for all of its children, or kill them
    DetachChild(ends[1]);
    StartServiceThread("hora-pmi", run).detach();
    pollfd end{ends[1], POLLIN, 0};
    while (kill(parent, 0) == 0 && poll(&end, 1, 1000) <= 0) continue;
    if (at_exit && has_returned) at_exit();
    _exit(0);
  }
  in_child ? void(close(ends[1])) : StartServiceThread("hora-pmi", run).detach();
  if (child > 0) TEMP_FAILURE_RETRY(waitpid(child, nullptr, 0));
  const bool is_ready = AwaitSocket(reader.get(), POLLIN, deadline);
  std::string value(1024, '\0');
  const ssize_t count = recv(reader.get(), value.data(), value.size(), MSG_DONTWAIT);
  value.resize(count < 0 ? 0 : static_cast<std::size_t>(count));
  if (in_child && at_exit && !value.empty()) EndChildAtExit(std::move(reader));
  return is_ready ? std::optional(value) : std::nullopt;
}

}  // namespace hora::bootstrap
