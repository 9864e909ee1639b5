// Assertions for failure tests: waiting for a condition, and matching an error.
#pragma once

#include <gtest/gtest.h>

#include <initializer_list>
#include <string>
#include <string_view>
#include <thread>

#include "hora/base/clock.h"
#include "hora/base/status.h"
#include "support/deadline.h"

namespace hora {

// Polls `ready` until it is true. Returns false on timeout.
template <class Ready>
bool Eventually(const Ready& ready) {
  const TimePoint deadline = In(kLongTimeout);
  while (!ready()) {
    if (SteadyClock::Instance().Now() > deadline) return false;
    std::this_thread::yield();
  }
  return true;
}

inline void ExpectError(const Status& status, StatusCode code,
                        std::initializer_list<std::string_view> parts) {
  EXPECT_EQ(status.code(), code) << status.ToString();
  for (const std::string_view part : parts) {
    EXPECT_NE(status.message().find(part), std::string::npos) << status.message();
  }
}

}  // namespace hora
