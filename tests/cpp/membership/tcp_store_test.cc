// The store of env:// with hora's own server. test_torchrun.py covers PyTorch's server.
#include "hora/membership/bootstrap/rendezvous/tcp_store.h"

#include <gtest/gtest.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include <chrono>
#include <future>
#include <memory>
#include <string>
#include <vector>

#include "hora/base/unique_fd.h"
#include "hora/membership/bootstrap/rendezvous/key_value.h"
#include "hora/net/socket/address.h"
#include "hora/net/socket/tcp_socket.h"
#include "membership/bootstrap_fixture.h"
#include "support/status_assertions.h"

namespace hora::bootstrap {
namespace {

constexpr Duration kLong = std::chrono::seconds(60);

class TcpStoreTest : public testing::Test {
 protected:
  // A bound socket reserves the port, and SO_REUSEADDR lets the server listen on it.
  TcpStoreTest() {
    const int on = 1;
    setsockopt(reservation_.get(), SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    const SocketAddress any = SocketAddress::Parse("127.0.0.1:1").value().WithPort(0);
    EXPECT_EQ(bind(reservation_.get(), any.data(), any.bytes()), 0);
    port_ = LocalAddressOf(reservation_.get()).port();
  }

  std::shared_ptr<BootstrapStore> Open(int rank, int size, Duration timeout = kLong) const {
    return OpenTcpStore({{"RANK", std::to_string(rank)},
                         {"WORLD_SIZE", std::to_string(size)},
                         {"MASTER_ADDR", "127.0.0.1"},
                         {"MASTER_PORT", std::to_string(port_)}},
                        timeout)
        .value();
  }

  std::future<Result<std::string>> Request(int rank, int size) const {
    return std::async(std::launch::async, [=, this] {
      return Open(rank, size)->Request({.rank = rank, .size = size});
    });
  }

  const UniqueFd reservation_{socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0)};
  int port_ = 0;
};

TEST_F(TcpStoreTest, Rank0GathersAllRecordsInOrderAndReplies) {
  constexpr int kSize = 64;
  std::vector<std::future<Result<std::string>>> replies;
  for (int rank = kSize - 1; rank > 0; --rank) replies.push_back(Request(rank, kSize));
  const auto store = Open(0, kSize);
  const std::vector<RankRecord> records = store->Gather({.size = kSize}).value();
  ASSERT_EQ(records.size(), 64u);
  for (int rank = 0; const RankRecord& record : records) EXPECT_EQ(record.rank, rank++);
  EXPECT_EQ(records.back().address, "127.0.0.1");
  EXPECT_FALSE(ThisProcessListensOn(port_));  // torch.distributed may need the port next
  EXPECT_OK(store->Reply("hello"));
  for (auto& reply : replies) EXPECT_EQ(reply.get(), "hello");
}

TEST_F(TcpStoreTest, RankWithAnotherSizeIsReturnedAtOnce) {
  auto reply = Request(1, 2);
  const auto store = Open(0, 3);
  EXPECT_EQ(store->Gather({.size = 3}).value().back().size, 2);
  store->PublishError("sizes differ");
  EXPECT_TRUE(FailsWith(reply.get(), "sizes differ"));
}

TEST_F(TcpStoreTest, TimeoutNamesTheMissingRanks) {
  const auto records = Open(0, 3, std::chrono::milliseconds(50))->Gather({.size = 3});
  EXPECT_TRUE(FailsWith(records, "only 1 of 3 ranks have arrived; missing ranks: [1, 2]"));
  const auto reply = Open(1, 3, std::chrono::milliseconds(50))->Request({.rank = 1, .size = 3});
  EXPECT_TRUE(FailsWith(reply, "is rank 0 running there?"));
}

TEST_F(TcpStoreTest, PublishedErrorEndsEveryWait) {
  const auto server = KeyValueServer::Start(port_).value();
  auto reply = Request(1, 3);
  auto records = std::async(std::launch::async, [&] { return Open(0, 3)->Gather({.size = 3}); });
  Open(2, 3)->PublishError("no disk");
  EXPECT_TRUE(FailsWith(reply.get(), "no disk"));
  EXPECT_TRUE(FailsWith(records.get(), "no disk"));
}

TEST_F(TcpStoreTest, TwoProcessesWithOneRankAreRejected) {
  const auto server = KeyValueServer::Start(port_).value();
  auto first = Request(1, 3), second = Request(1, 3);
  EXPECT_TRUE(FailsWith(Open(0, 3)->Gather({.size = 3}), "two processes have rank 1"));
  EXPECT_TRUE(FailsWith(first.get(), "two processes have rank 1"));
  EXPECT_TRUE(FailsWith(second.get(), "two processes have rank 1"));
}

// torchrun keeps its store when it restarts the ranks.
TEST_F(TcpStoreTest, EachRendezvousInOneServerGetsItsOwnReply) {
  const auto server = KeyValueServer::Start(port_).value();
  for (const char* const text : {"first", "second", "third"}) {
    auto reply = Request(1, 2);
    const auto store = Open(0, 2);
    ASSERT_TRUE(store->Gather({.size = 2}));
    EXPECT_OK(store->Reply(text));
    EXPECT_EQ(reply.get(), text);
  }
}

TEST(KeyValueTableTest, RequestOfAnotherProtocolIsRejected) {
  std::string input = "GET / HTTP/1.1", output;
  EXPECT_FALSE(KeyValueTable().Serve(input, output));
}

}  // namespace
}  // namespace hora::bootstrap
