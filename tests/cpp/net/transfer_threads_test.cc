#include "hora/net/transport/transfer_threads.h"

#include <gtest/gtest.h>

#include <atomic>
#include <mutex>
#include <set>

#include "hora/base/wait.h"
#include "support/awaiting.h"

namespace hora {
namespace transfer_threads_test {

// CTest label: tsan-ci
TEST(TransferThreads, WakesThreadsUpToTheLimitAndRunsThemUntilTheWorkEnds) {
  std::mutex mutex;
  std::set<std::thread::id> seen;
  const auto count_seen = [&] {
    const std::lock_guard lock(mutex);
    return seen.size();
  };
  std::atomic<bool> has_work{true};
  TransferThreads threads([&] {
    YieldCore();
    const std::lock_guard lock(mutex);
    seen.insert(std::this_thread::get_id());
    return has_work.load();
  });
  threads.Wake(2);  // the limit is still zero
  threads.SetLimit(3);
  threads.Wake(2);
  EXPECT_TRUE(Eventually([&] { return count_seen() >= 2; }));
  threads.Wake(8);
  EXPECT_TRUE(Eventually([&] { return count_seen() >= 3; }));
  threads.Stop();  // although work remains
  threads.Wake(8);
  EXPECT_EQ(count_seen(), 3u);
}

TEST(TransferThreads, SleepingThreadWakesAgain) {
  std::atomic<int> calls{0};
  TransferThreads threads([&] { return ++calls < 0; });
  threads.SetLimit(1);
  EXPECT_TRUE(Eventually([&] {
    threads.Wake(1);
    return calls.load() >= 100;
  }));
}

}  // namespace transfer_threads_test
}  // namespace hora
