// How NCCL's id comes from rank 0 to the others by way of a store.
#include <gtest/gtest.h>

#include <future>

#include "hora/collectives/nccl/unique_id_exchange.h"
#include "support/deadline.h"
#include "support/memory_store.h"

namespace hora {
namespace {

class NcclShareId : public testing::Test {
 protected:
  const std::shared_ptr<MemoryStore> store_ = std::make_shared<MemoryStore>();
};

TEST_F(NcclShareId, TheOthersGetTheTextOfTheFirst) {
  auto other = std::async(std::launch::async,
                          [&] { return ExchangeViaStore(store_, "id", false, {})("", In(kLongTimeout)); });
  const std::string text("any\0bytes", 9);
  EXPECT_EQ(ExchangeViaStore(store_, "id", true, {})(text, In(kLongTimeout)).value(), text);
  EXPECT_EQ(other.get().value(), text);
}

TEST_F(NcclShareId, GroupsHaveKeysOfTheirOwn) {
  EXPECT_TRUE(ExchangeViaStore(store_, "one", true, {})("1", In(kLongTimeout)));
  EXPECT_TRUE(ExchangeViaStore(store_, "two", true, {})("2", In(kLongTimeout)));
  EXPECT_EQ(ExchangeViaStore(store_, "one", false, {})("", In(kLongTimeout)).value(), "1");
}

TEST_F(NcclShareId, TheDeadlineEndsTheWait) {
  const auto told = ExchangeViaStore(store_, "id", false, {})("", In(std::chrono::milliseconds(20)));
  EXPECT_EQ(told.error().code(), StatusCode::kTimeout);
}

TEST_F(NcclShareId, TheEndOfTheGroupEndsTheWait) {
  const Status ended(StatusCode::kPeerFailed, "rank 0 has died");
  EXPECT_EQ(ExchangeViaStore(store_, "id", false, [&] { return ended; })("", In(kLongTimeout)).error(), ended);
}

// Refuses everything.
class NoStore final : public Store {
 public:
  Result<RendezvousResult> Rendezvous(int, int, const std::string&, TimePoint) override { return Fail(Why()); }
  Status Set(const std::string&, const std::string&) override { return Why(); }
  Result<std::string> Get(const std::string&, TimePoint) override { return Fail(Why()); }
  static Status Why() { return Status(StatusCode::kShutDown, "the store has ended"); }
};

TEST_F(NcclShareId, AStoreThatRefusesIsHeard) {
  const auto store = std::make_shared<NoStore>();
  for (const bool is_first : {true, false}) {
    const auto told = ExchangeViaStore(store, "id", is_first, {})(is_first ? "text" : "", In(kLongTimeout));
    EXPECT_EQ(told.error(), NoStore::Why());
  }
}

}  // namespace
}  // namespace hora
