#include "hora/membership/bootstrap/pmi/isolated_call.h"

#include <poll.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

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
  const auto run = [call, writer = ends[1]] {
    const std::string value = call();
    send(writer, value.data(), value.size(), MSG_NOSIGNAL);
  };
  const pid_t parent = getpid(), child = in_child ? fork() : -1;
  if (child == 0) {
    DetachChild(ends[1]);
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    run();
    prctl(PR_SET_PDEATHSIG, 0);  // it would also fire when only the parent's thread ends
    pollfd end{ends[1], POLLIN, 0};
    while (at_exit && getppid() == parent && poll(&end, 1, 1000) <= 0) continue;
    if (at_exit) at_exit();
    _exit(0);
  }
  if (!in_child)
    StartServiceThread("hora-pmix", [run, fd = ends[1]] { run(), close(fd); }).detach();
  if (in_child) close(ends[1]);
  const bool is_ready = AwaitSocket(reader.get(), POLLIN, deadline);
  std::string value(1024, '\0');
  const ssize_t count = recv(reader.get(), value.data(), value.size(), MSG_DONTWAIT);
  value.resize(count < 0 ? 0 : static_cast<std::size_t>(count));
  if (child > 0 && at_exit && !value.empty()) {
    EndChildAtExit(std::move(reader));
  } else if (child > 0) {
    is_ready ? shutdown(reader.get(), SHUT_WR) : kill(child, SIGKILL);
    TEMP_FAILURE_RETRY(waitpid(child, nullptr, 0));
  }
  return is_ready ? std::optional(value) : std::nullopt;
}

}  // namespace hora::bootstrap
