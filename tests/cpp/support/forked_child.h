// Forked child processes for tests.
#pragma once

#include <signal.h>
#include <sys/wait.h>
#include <unistd.h>

#include <functional>

#include "gtest/gtest.h"

namespace hora {

// A child process that runs `body` and exits with its result. The destructor kills it if necessary.
class ForkedChild {
 public:
  explicit ForkedChild(const std::function<int()>& body) : pid_(fork()) {
    if (pid_ == 0) _exit(body());
  }
  ForkedChild(const ForkedChild&) = delete;
  ForkedChild& operator=(const ForkedChild&) = delete;
  ~ForkedChild() {
    if (pid_ > 0) {
      Kill();
      Join();
    }
  }

  pid_t pid() const { return pid_; }
  void Kill() const { kill(pid_, SIGKILL); }

  // Waits for the child and returns its exit status, or the negated signal that killed it.
  int Join() {
    int status = 0;
    EXPECT_EQ(waitpid(pid_, &status, 0), pid_);
    pid_ = -1;
    return WIFEXITED(status) ? WEXITSTATUS(status) : -WTERMSIG(status);
  }

 private:
  pid_t pid_;
};

// A semaphore between two processes. Create it before the fork.
class Signal {
 public:
  Signal() { EXPECT_EQ(pipe(fds_), 0); }
  Signal(const Signal&) = delete;
  Signal& operator=(const Signal&) = delete;
  ~Signal() {
    close(fds_[0]);
    close(fds_[1]);
  }

  void Give() const { EXPECT_EQ(write(fds_[1], "!", 1), 1); }
  void Take() const {
    char byte = 0;
    EXPECT_EQ(read(fds_[0], &byte, 1), 1);
  }

 private:
  int fds_[2] = {-1, -1};
};

}  // namespace hora
