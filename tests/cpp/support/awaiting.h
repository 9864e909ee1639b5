// What tests of things that fail share: waiting for what others do, and reading what is said.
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

// Until `ready`, which somebody else makes so.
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
