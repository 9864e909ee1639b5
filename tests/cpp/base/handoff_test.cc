#include "hora/base/handoff.h"

#include <execinfo.h>
#include <gtest/gtest.h>
#include <pthread.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <csignal>
#include <stdexcept>
#include <thread>
#include <vector>

namespace hora {
namespace {

class HandoffTest : public ::testing::Test {
 protected:
  static TimePoint Late() { return Now() + std::chrono::minutes(1); }

  // Waits like a collective whose peer does not answer until Answer is called.
  void AwaitAnswer() {
    while (is_answered_.load() == 0) {
      FutexWait(is_answered_, 0, NextHandoff(TimePoint::max()));
      HandOffIfDue();
    }
  }
  void Answer() {
    is_answered_.store(1);
    FutexWakeAll(is_answered_);
  }

  std::atomic<std::uint32_t> is_answered_{0};
  HandoffRunner runner_;
};

TEST_F(HandoffTest, TaskThatFinishesInTimeStaysOnTheCallingThread) {
  for (int i = 0; i < 3; ++i) {
    pid_t thread = 0;
    const auto task = [&thread] {
      HandOffIfDue();
      thread = gettid();
      return WakeReason::kInterrupted;
    };
    EXPECT_EQ(runner_.Run(this, Late(), Now(), task), WakeReason::kInterrupted);
    EXPECT_EQ(thread, gettid());
  }
}

TEST_F(HandoffTest, BlockedTaskContinuesOnAThreadThatBlocksSignals) {
  pid_t thread = 0;
  sigset_t blocked;
  void* local = nullptr;
  const auto task = [&] {
    TaskLocalPointer() = &runner_;
    AwaitAnswer();
    thread = gettid();
    pthread_sigmask(SIG_SETMASK, nullptr, &blocked);
    local = TaskLocalPointer();
    return WakeReason::kWoken;
  };
  EXPECT_EQ(runner_.Run(this, Now(), Now(), task), WakeReason::kDeadline);
  EXPECT_EQ(TaskLocalPointer(), nullptr);
  EXPECT_EQ(runner_.Await(this, Now()), WakeReason::kDeadline);
  Answer();
  ASSERT_EQ(runner_.Await(this, Late()), WakeReason::kWoken);
  EXPECT_NE(thread, gettid());
  EXPECT_EQ(sigismember(&blocked, SIGTERM), 1);
  EXPECT_EQ(local, &runner_);
}

TEST_F(HandoffTest, OnlyATaskWithTheSameKeyWaitsForTheHandedOffOne) {
  std::atomic<int> calls{0};
  const auto blocking = [&] {
    ++calls;
    AwaitAnswer();
    return WakeReason::kWoken;
  };
  EXPECT_EQ(runner_.Run(this, Now(), Now(), blocking), WakeReason::kDeadline);
  EXPECT_EQ(runner_.Run(this, Now(), Now(), blocking), WakeReason::kDeadline);
  EXPECT_EQ(calls.load(), 1);
  EXPECT_EQ(runner_.Run(&calls, Late(), Now(), [] { return WakeReason::kWoken; }),
            WakeReason::kWoken);
  Answer();
  EXPECT_EQ(runner_.Run(this, Late(), Now(), blocking), WakeReason::kWoken);
  EXPECT_EQ(calls.load(), 2);
}

TEST_F(HandoffTest, ExceptionOfATaskReachesTheCaller) {
  const auto task = []() -> WakeReason { throw std::runtime_error("failed"); };
  EXPECT_THROW(runner_.Run(this, Late(), Now(), task), std::runtime_error);
  EXPECT_EQ(runner_.Run(this, Late(), Now(), [] { return WakeReason::kWoken; }),
            WakeReason::kWoken);
}

TEST_F(HandoffTest, BacktraceOfATaskReachesItsPresentCaller) {
  const auto check = [this] {
    std::vector<void*> frames(128);
    runner_.Run(this, Late(), Now(), [&frames] {
      backtrace(frames.data(), static_cast<int>(frames.size()));
      return WakeReason::kWoken;
    });
    EXPECT_NE(std::ranges::find(frames, __builtin_return_address(0)), frames.end());
  };
  check();
  std::thread(check).join();  // reuses the fiber
}

TEST_F(HandoffTest, CallOnThreadStackLeavesTheFiber) {
  const auto is_on_thread_stack = [] {
    pthread_attr_t attributes;
    pthread_getattr_np(pthread_self(), &attributes);
    void* bottom = nullptr;
    std::size_t bytes = 0;
    pthread_attr_getstack(&attributes, &bottom, &bytes);
    pthread_attr_destroy(&attributes);
    const auto frame = reinterpret_cast<std::uintptr_t>(__builtin_frame_address(0));
    return frame - reinterpret_cast<std::uintptr_t>(bottom) < bytes;
  };
  runner_.Run(this, Late(), Now(), [&] {
    CallOnThreadStack([&] { EXPECT_TRUE(is_on_thread_stack()); });
    EXPECT_FALSE(is_on_thread_stack());
    return WakeReason::kWoken;
  });
}

}  // namespace
}  // namespace hora
