#include "hora/cuda/device_memory.h"

#include <gtest/gtest.h>

#include <concepts>
#include <memory>
#include <set>
#include <thread>
#include <vector>

#include "simulated_device/simulated_device.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

using std::chrono::seconds;

class DeviceMemoryTest : public testing::Test {
 protected:
  static TimePoint Soon() { return SteadyClock::Instance().Now() + seconds(30); }

  std::shared_ptr<SimulatedDevice> device_ = std::make_shared<SimulatedDevice>(2);
};

TEST_F(DeviceMemoryTest, StreamsMoveAndAreDestroyedOnce) {
  Result<OwnedStream> first = OwnedStream::Create(device_, 0, true);
  Result<OwnedStream> second = OwnedStream::Create(device_, 0, false);
  ASSERT_TRUE(first && second);
  const DeviceStream native = first->get();
  OwnedStream moved = std::move(*first);
  EXPECT_EQ(moved.get(), native);
  EXPECT_EQ(first->get(), DeviceStream{});  // NOLINT: checks the moved-from state
  moved = std::move(*second);
  EXPECT_NE(moved.get(), native);
}

TEST_F(DeviceMemoryTest, StreamOnUnknownDeviceFails) {
  const Result<OwnedStream> stream = OwnedStream::Create(device_, 2, false);
  ASSERT_FALSE(stream);
  EXPECT_EQ(stream.error().code(), StatusCode::kInvalidArgument);
}

// Because events are reused, only a lease identifies the operation that has recorded one.
static_assert(!std::equality_comparable<DeviceEvent>);
static_assert(std::equality_comparable<EventPool::Lease>);

TEST_F(DeviceMemoryTest, EventsAreReused) {
  const auto pool = std::make_shared<EventPool>(device_, 1);
  DeviceEvent first;
  {
    const Result<EventPool::Lease> lease = pool->Take();
    ASSERT_TRUE(lease);
    first = **lease;
    const EventPool::Lease copy = *lease;
    const Result<EventPool::Lease> other = pool->Take();
    ASSERT_TRUE(other);
    EXPECT_NE((*other)->native, first.native);
  }
  std::set<void*> again;
  const Result<EventPool::Lease> a = pool->Take(), b = pool->Take(), c = pool->Take();
  ASSERT_TRUE(a && b && c);
  for (const auto* lease : {&a, &b, &c}) again.insert((**lease)->native);
  EXPECT_EQ(again.size(), 3u);
  EXPECT_TRUE(again.contains(first.native));
}

TEST_F(DeviceMemoryTest, EventsOutliveTheirPool) {
  auto pool = std::make_shared<EventPool>(device_, 0);
  Result<OwnedStream> stream = OwnedStream::Create(device_, 0, false);
  EventPool::Lease lease = pool->Take().value();
  ASSERT_TRUE(stream);
  pool.reset();
  EXPECT_OK(device_->Record(*lease, stream->get()));
  EXPECT_OK(device_->Await(*lease, Soon()));
  lease.reset();
}

TEST_F(DeviceMemoryTest, LostDeviceFailsEventCreation) {
  const auto pool = std::make_shared<EventPool>(device_, 0);
  device_->LoseAfter(1);
  const Result<EventPool::Lease> lease = pool->Take();
  ASSERT_FALSE(lease);
  EXPECT_EQ(lease.error().code(), StatusCode::kInternal);
}

TEST_F(DeviceMemoryTest, EventPoolIsThreadSafe) {
  const auto pool = std::make_shared<EventPool>(device_, 0);
  std::vector<std::thread> threads;
  for (int t = 0; t < 4; ++t) {
    threads.emplace_back([&] {
      for (int i = 0; i < 200; ++i) {
        const Result<EventPool::Lease> one = pool->Take(), two = pool->Take();
        EXPECT_TRUE(one && two && (*one)->native != (*two)->native);
      }
    });
  }
  for (std::thread& thread : threads) thread.join();
}

TEST_F(DeviceMemoryTest, PinnedMemoryIsCachedBySizeUpToTheLimit) {
  const auto pool = std::make_shared<PinnedPool>(device_, 24u << 10);
  Result<PinnedPool::Buffer> small = pool->Take(5000);
  Result<PinnedPool::Buffer> large = pool->Take(16u << 10);
  Result<PinnedPool::Buffer> huge = pool->Take(1u << 20);
  ASSERT_TRUE(small && large && huge);
  EXPECT_EQ(device_->allocated_pinned(), 3u);
  std::byte* const address = small->get();
  small->reset();
  EXPECT_EQ(pool->kept_bytes(), 8u << 10);
  huge->reset();  // exceeds the cache limit
  EXPECT_EQ(device_->allocated_pinned(), 2u);
  large->reset();  // just fits
  EXPECT_EQ(pool->kept_bytes(), 24u << 10);

  const Result<PinnedPool::Buffer> again = pool->Take(8u << 10);
  ASSERT_TRUE(again);
  EXPECT_EQ(again->get(), address);
  EXPECT_EQ(pool->kept_bytes(), 16u << 10);
  EXPECT_EQ(device_->allocated_pinned(), 2u);
}

TEST_F(DeviceMemoryTest, PinnedLimitCoversBuffersInUseAndTheCache) {
  const auto pool = std::make_shared<PinnedPool>(device_, 16u << 10);
  PinnedPool::Buffer first = pool->TryTake(8u << 10).value();
  PinnedPool::Buffer second = pool->TryTake(8u << 10).value();
  ASSERT_TRUE(first != nullptr && second != nullptr);
  EXPECT_TRUE(pool->TryTake(1).value() == nullptr);
  second.reset();
  const PinnedPool::Buffer smaller = pool->TryTake(1).value();
  EXPECT_TRUE(smaller != nullptr);
  EXPECT_EQ(pool->kept_bytes(), 0u);
  EXPECT_EQ(device_->allocated_pinned(), 2u);
}

TEST_F(DeviceMemoryTest, PinnedMemoryOutlivesItsPool) {
  auto pool = std::make_shared<PinnedPool>(device_, 1u << 20);
  {
    const Result<PinnedPool::Buffer> pinned = pool->Take(1);
    ASSERT_TRUE(pinned);
    EXPECT_EQ(reinterpret_cast<std::uintptr_t>(pinned->get()) % 64, 0u);
    pool.reset();
    EXPECT_EQ(device_->allocated_pinned(), 1u);
  }
  EXPECT_EQ(device_->allocated_pinned(), 0u);
}

TEST_F(DeviceMemoryTest, FailedAllocationEmptiesThePinnedCache) {
  const auto pool = std::make_shared<PinnedPool>(device_, 1u << 20);
  pool->Take(4096)->reset();
  EXPECT_EQ(pool->kept_bytes(), 4096u);
  device_->LoseAfter(1);
  EXPECT_FALSE(pool->Take(8192));
  EXPECT_EQ(pool->kept_bytes(), 0u);
  EXPECT_EQ(device_->allocated_pinned(), 0u);
  EXPECT_EQ(pool->Take(SIZE_MAX).error().code(), StatusCode::kResource);
}

TEST_F(DeviceMemoryTest, BufferWaitsForTheStreamOnlyIfMemoryIsShort) {
  {
    DeviceBuffer buffer(device_, 0);
    const OwnedStream stream = OwnedStream::Create(device_, 0, false).value();
    Duration timeout{};
    Status check;
    const auto drain = [&] {
      return DrainStream(*device_, 0, stream.get(), timeout, [&] { return check; });
    };
    device_->Hold(stream.get());
    EXPECT_TRUE(buffer.Reserve(100, drain));
    std::byte* const first = buffer.Reserve(1000, drain).value().data();
    EXPECT_EQ(buffer.Reserve(10, drain)->data(), first);
    EXPECT_EQ(device_->allocated_device(), 2u);
    device_->LimitMemory(1500);
    EXPECT_EQ(buffer.Reserve(1001, drain).error().code(), StatusCode::kStalled);
    timeout = seconds(30);
    check = Status(StatusCode::kPeerFailed, "aborted");
    EXPECT_EQ(buffer.Reserve(1001, drain).error().code(), StatusCode::kPeerFailed);
    EXPECT_EQ(buffer.whole().data(), first);
    check = Status::Ok();
    device_->Release(stream.get());
    EXPECT_EQ(buffer.Reserve(1001, drain)->size(), 1001u);
    EXPECT_EQ(device_->allocated_device(), 1u);
  }
  EXPECT_EQ(device_->allocated_device(), 0u);
}

TEST_F(DeviceMemoryTest, BufferFallsBackToExactSizeThenReclaimsMemory) {
  int reclaims = 0;
  {
    DeviceBuffer buffer(device_, 0, [&] { ++reclaims; });
    ASSERT_TRUE(buffer.Reserve(1000));
    device_->LimitMemory(1500);
    EXPECT_TRUE(buffer.Reserve(1200));  // doubling would not fit
    EXPECT_EQ(reclaims, 0);
    const auto failed = buffer.Reserve(1501);
    EXPECT_EQ(reclaims, 1);
    ASSERT_FALSE(failed);
    EXPECT_EQ(failed.error().code(), StatusCode::kResource);
    for (const char* part : {"cuda:0", "1501 bytes", "HORA_FUSION_THRESHOLD_BYTES"}) {
      EXPECT_NE(failed.error().message().find(part), std::string::npos) << part;
    }
    EXPECT_TRUE(buffer.whole().empty());
    EXPECT_EQ(buffer.Reserve(1200)->size(), 1200u);
    device_->LoseAfter(1);
    EXPECT_EQ(buffer.Reserve(5000).error().code(), StatusCode::kInternal);
    EXPECT_EQ(reclaims, 1);  // a lost device is not retried
    device_->LoseAfter(0);
    device_->LimitMemory(SIZE_MAX);
  }
  DeviceBuffer other(device_, 0, [&] { device_->LimitMemory(SIZE_MAX); });
  device_->LimitMemory(10);
  EXPECT_TRUE(other.Reserve(100));
}

}  // namespace
}  // namespace hora
