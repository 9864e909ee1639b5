#include "hora/bindings/python/main_thread_stack.h"

#include <dlfcn.h>
#include <pybind11/pybind11.h>
#include <sched.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include <atomic>
#include <chrono>
#include <csignal>
#include <exception>
#include <future>
#include <memory>
#include <utility>
#include <vector>

#include "hora/base/service_thread.h"
#include "hora/base/unique_fd.h"
#include "hora/bindings/python/gil.h"

namespace hora::bindings {
namespace {

constexpr auto kGilTimeout = std::chrono::milliseconds(200);

std::atomic<PyThreadState*> main_thread_state{nullptr};
std::atomic<pid_t> gil_waiter_pid{0};  // the process in which a thread waits for the GIL

struct TracebackDump {
  void (*dump)(int fd, PyThreadState* state);
  int fd;
};

int DumpTracebackInChild(void* argument) {
  sigset_t faults;
  sigemptyset(&faults);
  for (const int number : {SIGSEGV, SIGBUS, SIGALRM}) {
    std::signal(number, _exit);
    sigaddset(&faults, number);
  }
  sigprocmask(SIG_UNBLOCK, &faults, nullptr);
  alarm(1);
  const auto& [dump, fd] = *static_cast<TracebackDump*>(argument);
  dump(fd, main_thread_state.load());
  return 0;
}

// Uses the function behind faulthandler, which Python exports up to 3.12. The frames may change
// while it reads them, so it runs in a child process that shares this address space: an invalid
// pointer then ends only the child. The child raises no SIGCHLD.
std::string StackWithoutGil() {
  const UniqueFd file(memfd_create("hora-stack", MFD_CLOEXEC));
  TracebackDump argument{
      reinterpret_cast<void (*)(int, PyThreadState*)>(dlsym(RTLD_DEFAULT, "_Py_DumpTraceback")),
      file.get()};
  if (!file.valid() || argument.dump == nullptr || main_thread_state.load() == nullptr) return "";
  std::vector<char> text(256u << 10);  // first serves as the child's stack
  const pid_t child = clone(DumpTracebackInChild, text.data() + text.size(),
                            CLONE_VM | CLONE_VFORK | CLONE_FILES, &argument);
  int status = -1;
  if (child < 0 || waitpid(child, &status, __WALL) != child || status != 0) return "";
  const ssize_t count = pread(file.get(), text.data(), text.size(), 0);
  const std::string stack(text.data(), count < 0 ? 0 : static_cast<std::size_t>(count));
  return stack.substr(stack.find('\n') + 1);  // without the heading
}

std::string StackWithGil() {
  const GilAcquire python;
  if (!python.ok()) return "";
  try {
    return pybind11::module_::import("hora._internal.stack_trace")
        .attr("frames_of_main_thread")()
        .cast<std::string>();
  } catch (const std::exception&) {
    return "";
  }
}

}  // namespace

void PrepareMainThreadStack() {
  const pybind11::module_ threading = pybind11::module_::import("threading");
  const auto main = threading.attr("main_thread")().attr("ident").cast<unsigned long>();
  for (PyThreadState* state = PyInterpreterState_ThreadHead(PyInterpreterState_Get());
       state != nullptr; state = PyThreadState_Next(state)) {
    if (state->thread_id == main) main_thread_state.store(state);
  }
}

std::string MainThreadStack() {
  // At most one thread waits, however long the GIL is held.
  if (gil_waiter_pid.exchange(getpid()) != getpid()) {
    std::packaged_task<std::string()> task([] {
      std::string stack = StackWithGil();
      gil_waiter_pid.store(0);
      return stack;
    });
    std::future<std::string> stack = task.get_future();
    try {
      StartServiceThread("hora-stack", std::move(task)).detach();
    } catch (const std::exception&) {  // out of threads
      gil_waiter_pid.store(0);
      return "";
    }
    if (stack.wait_for(kGilTimeout) == std::future_status::ready) return stack.get();
  }
  return "GIL held\n" + StackWithoutGil();
}

}  // namespace hora::bindings
