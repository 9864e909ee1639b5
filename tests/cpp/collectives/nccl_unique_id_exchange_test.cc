// Tests the exchange of the NCCL unique ID through a store.
#include <gtest/gtest.h>

#include <future>

#include "hora/collectives/nccl/unique_id_exchange.h"
#include "support/deadline.h"
#include "support/memory_store.h"

namespace hora {
namespace {

class NcclUniqueIdExchange : public testing::Test {
 protected:
  const std::shared_ptr<MemoryStore> store_ = std::make_shared<MemoryStore>();
};

TEST_F(NcclUniqueIdExchange, AllRanksReceiveRootsMessage) {
  auto other = std::async(std::launch::async, [&] {
    return ExchangeViaStore(store_, "id", false, {})("", In(kLongTimeout));
  });
  const std::string text("any\0bytes", 9);
  EXPECT_EQ(ExchangeViaStore(store_, "id", true, {})(text, In(kLongTimeout)).value(), text);
  EXPECT_EQ(other.get().value(), text);
}

TEST_F(NcclUniqueIdExchange, KeysAreIndependent) {
  EXPECT_TRUE(ExchangeViaStore(store_, "one", true, {})("1", In(kLongTimeout)));
  EXPECT_TRUE(ExchangeViaStore(store_, "two", true, {})("2", In(kLongTimeout)));
  EXPECT_EQ(ExchangeViaStore(store_, "one", false, {})("", In(kLongTimeout)).value(), "1");
}

TEST_F(NcclUniqueIdExchange, WaitTimesOutAtDeadline) {
  const auto result =
      ExchangeViaStore(store_, "id", false, {})("", In(std::chrono::milliseconds(20)));
  EXPECT_EQ(result.error().code(), StatusCode::kTimeout);
}

TEST_F(NcclUniqueIdExchange, AbortReasonEndsWait) {
  const Status cause(StatusCode::kPeerFailed, "rank 0 has died");
  EXPECT_EQ(
      ExchangeViaStore(store_, "id", false, [&] { return cause; })("", In(kLongTimeout)).error(),
      cause);
}

// A store whose operations all fail.
class FailingStore final : public Store {
 public:
  Result<RendezvousResult> Rendezvous(int, int, const std::string&, TimePoint,
                                      std::uint64_t) override {
    return Fail(Failure());
  }
  Status Set(const std::string&, const std::string&) override { return Failure(); }
  Result<std::string> Get(const std::string&, TimePoint) override { return Fail(Failure()); }
  static Status Failure() { return Status(StatusCode::kShutDown, "the store has shut down"); }
};

TEST_F(NcclUniqueIdExchange, StoreErrorIsReturned) {
  const auto store = std::make_shared<FailingStore>();
  for (const bool is_root : {true, false}) {
    const auto result =
        ExchangeViaStore(store, "id", is_root, {})(is_root ? "text" : "", In(kLongTimeout));
    EXPECT_EQ(result.error(), FailingStore::Failure());
  }
}

}  // namespace
}  // namespace hora
