#include "hora/net/network_thread.h"

#include <gtest/gtest.h>

#include <new>

namespace hora {
namespace {

TEST(NetworkThreadDeathTest, ExceptionAbortsTheProcess) {
  const auto fail = [] {
    NetworkThread thread;
    if (thread.Start("hora-test", [] { throw std::bad_alloc(); }).ok()) thread.Stop();
  };
  EXPECT_DEATH(fail(), "hora-test failed; aborting the process: std::bad_alloc");
}

}  // namespace
}  // namespace hora
