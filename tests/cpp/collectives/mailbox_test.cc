#include "hora/collectives/p2p/mailbox.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <memory>
#include <numeric>
#include <random>
#include <string>
#include <utility>
#include <vector>

#include "hora/base/format.h"
#include "hora/collectives/p2p/network_stream.h"
#include "hora/collectives/p2p/shm_stream.h"
#include "support/status_assertions.h"
#include "support/two_hosts.h"

namespace hora {
namespace {

// Records the completion of one operation.
struct TransferResult {
  bool is_done = false;
  Status status;
  int peer = -2;

  Mailbox::Done Callback() {
    return [this](Status result, int other) {
      EXPECT_FALSE(is_done) << "completed twice";
      is_done = true;
      status = std::move(result);
      peer = other;
    };
  }
};

std::vector<std::byte> Sample(std::size_t count, int first = 0) {
  std::vector<std::byte> bytes(count);
  for (std::size_t i = 0; i < count; ++i) bytes[i] = static_cast<std::byte>(first + i % 251);
  return bytes;
}

// The mailboxes of all ranks of one host, driven by a single thread.
class Mailboxes {
 public:
  explicit Mailboxes(int size)
      : board_(Board::Create({.size = size, .window_bytes = 4096}).value()) {
    for (int rank = 0; rank < size; ++rank) {
      boxes_.push_back(std::make_unique<Mailbox>(rank, size, RankMap()));
      for (int peer = 0; peer < size; ++peer) {
        if (peer != rank) {
          boxes_.back()->Connect(peer, std::make_unique<ShmStream>(board_, rank, peer));
        }
      }
    }
  }

  Mailbox& operator[](int rank) { return *boxes_[static_cast<std::size_t>(rank)]; }

  void ProgressUntilIdle() {
    const auto has_work = [](const auto& box) { return box->NeedsAttention(); };
    while (std::ranges::any_of(boxes_, has_work)) {
      for (const auto& box : boxes_) ASSERT_OK(box->Progress());
    }
  }

 private:
  std::shared_ptr<Board> board_;
  std::vector<std::unique_ptr<Mailbox>> boxes_;
};

TEST(Mailbox, CanceledReceivesLeaveTheirMessageToTheNextReceive) {
  Mailboxes mailboxes(2);
  std::vector<std::byte> abandoned(4), again(4), other_tag(4);
  TransferResult first, from_any, unrelated, send, retry;
  mailboxes[1].Receive(0, 7, abandoned, first.Callback());
  mailboxes[1].Receive(Mailbox::kAnyRank, 7, abandoned, from_any.Callback());
  mailboxes[1].Receive(0, 8, other_tag, unrelated.Callback());
  mailboxes[1].CancelReceives(0, 7, Status(StatusCode::kStalled, "late"));
  EXPECT_EQ(first.status.code(), StatusCode::kStalled);
  EXPECT_EQ(from_any.status.code(), StatusCode::kStalled);
  EXPECT_FALSE(unrelated.is_done);
  const std::vector<std::byte> sent = Sample(4, 1);
  mailboxes[0].Send(1, 7, sent, send.Callback());
  mailboxes[1].Receive(0, 7, again, retry.Callback());
  mailboxes.ProgressUntilIdle();
  EXPECT_EQ(again, sent);
  EXPECT_EQ(abandoned, std::vector<std::byte>(4));
}

TEST(Mailbox, CancelingAPartlyReceivedMessageFailsLaterReceives) {
  Mailboxes mailboxes(2);
  const std::vector<std::byte> sent = Sample(1'000'000);
  std::vector<std::byte> into(sent.size());
  TransferResult send, receive, retry;
  mailboxes[0].Send(1, 0, sent, send.Callback());
  mailboxes[1].Receive(0, 0, into, receive.Callback());
  mailboxes[1].CancelReceives(0, 0, Status(StatusCode::kStalled, "late"));
  mailboxes[1].Receive(0, 0, into, retry.Callback());
  mailboxes.ProgressUntilIdle();
  EXPECT_EQ(receive.status.code(), StatusCode::kStalled);
  EXPECT_EQ(retry.status.code(), StatusCode::kStalled);
  EXPECT_EQ(send.status.code(), StatusCode::kShutDown);
}

TEST(Mailbox, DisconnectFailsAPartlyWrittenMessageOnBothRanks) {
  Mailboxes mailboxes(2);
  const std::vector<std::byte> sent = Sample(1'000'000);
  std::vector<std::byte> into(sent.size());
  TransferResult send, retry, receive;
  mailboxes[0].Send(1, 0, sent, send.Callback());
  mailboxes[0].Disconnect(1, Status(StatusCode::kStalled, "late"));
  mailboxes[0].Send(1, 0, sent, retry.Callback());
  mailboxes[1].Receive(0, 0, into, receive.Callback());
  mailboxes.ProgressUntilIdle();
  EXPECT_EQ(send.status.code(), StatusCode::kStalled);
  EXPECT_EQ(retry.status.code(), StatusCode::kStalled);
  EXPECT_EQ(receive.status.code(), StatusCode::kShutDown);
  EXPECT_EQ(mailboxes[0].pending() + mailboxes[1].pending(), 0u);
}

TEST(Mailbox, TransfersMessagesOfEverySize) {
  Mailboxes mailboxes(2);
  for (const std::size_t count : {0u, 1u, 4096u, 65'520u, 65'536u, 3'000'000u}) {
    const std::vector<std::byte> sent = Sample(count, 3);
    std::vector<std::byte> got(count);
    TransferResult send, receive;
    mailboxes[0].Send(1, 5, sent, send.Callback());
    mailboxes[1].Receive(0, 5, got, receive.Callback());
    mailboxes.ProgressUntilIdle();
    ASSERT_TRUE(send.is_done && receive.is_done) << count;
    EXPECT_OK(send.status);
    EXPECT_OK(receive.status);
    EXPECT_EQ(receive.peer, 0);
    EXPECT_EQ(got, sent);
    EXPECT_EQ(mailboxes[0].pending() + mailboxes[1].pending(), 0u);
  }
}

TEST(Mailbox, LargeSendCompletesOnlyAfterReceiveIsPosted) {
  Mailboxes mailboxes(2);
  const std::vector<std::byte> sent = Sample(200'000);
  TransferResult send;
  mailboxes[0].Send(1, 0, sent, send.Callback());
  mailboxes.ProgressUntilIdle();
  EXPECT_FALSE(send.is_done);
  EXPECT_EQ(mailboxes[0].unsent(), 1u);
  std::vector<std::byte> got(sent.size());
  TransferResult receive;
  mailboxes[1].Receive(0, 0, got, receive.Callback());
  mailboxes.ProgressUntilIdle();
  EXPECT_TRUE(send.is_done && receive.is_done);
  EXPECT_EQ(got, sent);
}

// The large case posts a receive for a message that is only partly buffered.
TEST(Mailbox, TagsCanBeReceivedInAnyOrder) {
  for (const std::size_t count : {10u, 300'000u}) {
    Mailboxes mailboxes(2);
    const std::vector<std::byte> first = Sample(count, 1), second = Sample(count, 2);
    std::vector<std::byte> got_first(count), got_second(count);
    TransferResult sends[2], of_second, of_first;
    mailboxes[0].Send(1, 1, first, sends[0].Callback());
    mailboxes[0].Send(1, 2, second, sends[1].Callback());
    mailboxes[1].Receive(0, 2, got_second, of_second.Callback());
    EXPECT_EQ(of_second.is_done, count == 10);
    mailboxes[1].Receive(0, 1, got_first, of_first.Callback());
    mailboxes.ProgressUntilIdle();
    ASSERT_TRUE(of_first.is_done && of_second.is_done && sends[0].is_done && sends[1].is_done);
    EXPECT_EQ(got_first, first);
    EXPECT_EQ(got_second, second);
  }
}

TEST(Mailbox, PendingReceiveOfAnotherTagKeepsBackpressure) {
  Mailboxes mailboxes(2);
  const std::vector<std::byte> batch = Sample(1u << 20);
  std::vector<std::byte> stop(1), got(batch.size());
  TransferResult stopped, stop_sent;
  mailboxes[1].Receive(Mailbox::kAnyRank, 1, stop, stopped.Callback());
  std::vector<TransferResult> sends(3 * Mailbox::kCreditBytes / batch.size());
  for (TransferResult& send : sends) mailboxes[0].Send(1, 0, batch, send.Callback());
  mailboxes[0].Send(1, 1, std::span(batch).first(1), stop_sent.Callback());
  mailboxes.ProgressUntilIdle();
  EXPECT_TRUE(stopped.is_done);
  EXPECT_EQ(std::ranges::count_if(sends, &TransferResult::is_done), std::ssize(sends) / 3 - 1);
  for (const TransferResult& send : sends) {
    TransferResult receive;
    std::ranges::fill(got, std::byte{0});
    mailboxes[1].Receive(0, 0, got, receive.Callback());
    mailboxes.ProgressUntilIdle();
    ASSERT_TRUE(receive.is_done && receive.status.ok() && send.is_done && got == batch);
  }
  TransferResult later;  // the credit is back
  mailboxes[1].Receive(0, 1, stop, [](Status, int) {});
  mailboxes[0].Send(1, 0, batch, later.Callback());
  mailboxes.ProgressUntilIdle();
  EXPECT_TRUE(later.is_done);
}

TEST(Mailbox, OffersOfAPeerThatLeavesFailOnBothRanks) {
  Mailboxes mailboxes(2);
  std::vector<std::byte> large(Mailbox::kCreditBytes);
  TransferResult send, receive;
  mailboxes[0].Send(1, 0, large, send.Callback());
  mailboxes[1].Receive(0, 0, large, receive.Callback());
  mailboxes[0].Close(Status(StatusCode::kShutDown, "closed"));
  mailboxes.ProgressUntilIdle();
  EXPECT_EQ(send.status.code(), StatusCode::kShutDown);
  EXPECT_EQ(receive.status.code(), StatusCode::kShutDown);
}

TEST(Mailbox, ReceivesFromAnyRank) {
  Mailboxes mailboxes(3);
  const std::vector<std::byte> sent = Sample(8);
  std::vector<std::byte> got(8), last(8);
  TransferResult receive, send, of_other, of_last;
  mailboxes[0].Receive(Mailbox::kAnyRank, 4, got, receive.Callback());
  mailboxes[2].Send(0, 4, sent, send.Callback());
  mailboxes.ProgressUntilIdle();
  ASSERT_TRUE(receive.is_done);
  EXPECT_EQ(receive.peer, 2);
  EXPECT_EQ(got, sent);
  // Also matches a message that was buffered while a receive for another tag was posted.
  TransferResult never;
  std::vector<std::byte> nothing(8);
  mailboxes[0].Receive(1, 9, nothing, never.Callback());
  mailboxes[1].Send(0, 4, sent, of_other.Callback());
  mailboxes.ProgressUntilIdle();
  mailboxes[0].Receive(Mailbox::kAnyRank, 4, last, of_last.Callback());
  EXPECT_TRUE(of_last.is_done);
  EXPECT_EQ(of_last.peer, 1);
  EXPECT_EQ(last, sent);
  EXPECT_FALSE(never.is_done);
}

TEST(Mailbox, SizeMismatchFailsOnlyThatReceive) {
  Mailboxes mailboxes(2);
  const std::vector<std::byte> sent = Sample(100'000);
  std::vector<std::byte> small(16), right(sent.size());
  TransferResult sends[2], wrong, good;
  mailboxes[0].Send(1, 7, sent, sends[0].Callback());
  mailboxes[0].Send(1, 7, sent, sends[1].Callback());
  mailboxes[1].Receive(0, 7, small, wrong.Callback());
  mailboxes[1].Receive(0, 7, right, good.Callback());
  mailboxes.ProgressUntilIdle();
  ASSERT_TRUE(wrong.is_done && good.is_done);
  EXPECT_EQ(wrong.status.code(), StatusCode::kMismatch);
  EXPECT_EQ(wrong.status.message(),
            "size mismatch: rank 0 sent 100000 bytes with tag 7, but the receive tensor on rank 1 "
            "has 16 bytes; both tensors must have the same shape and dtype");
  EXPECT_OK(good.status);
  EXPECT_EQ(right, sent);
}

TEST(Mailbox, MessageSentBeforeCloseIsDelivered) {
  Mailboxes mailboxes(2);
  const std::vector<std::byte> sent = Sample(8);
  std::vector<std::byte> got(8), nothing(8), large(200'000);
  TransferResult send, receive, late, stuck;
  mailboxes[0].Send(1, 1, sent, send.Callback());
  mailboxes[1].Send(0, 1, large, stuck.Callback());
  mailboxes[0].Close(Error(StatusCode::kShutDown, "over"));
  mailboxes.ProgressUntilIdle();
  EXPECT_TRUE(stuck.is_done);
  EXPECT_EQ(stuck.status.message(),
            "rank 0 has left before rank 1 could send it a message with tag 1");
  mailboxes[1].Receive(0, 1, got, receive.Callback());
  mailboxes[1].Receive(0, 1, nothing, late.Callback());
  mailboxes.ProgressUntilIdle();
  EXPECT_TRUE(receive.is_done);
  EXPECT_OK(receive.status);
  EXPECT_EQ(got, sent);
  ASSERT_TRUE(late.is_done);
  EXPECT_EQ(late.status.message(),
            "rank 0 has left before rank 1 could receive its message with tag 1");
  TransferResult after;
  mailboxes[0].Send(1, 1, sent, after.Callback());
  EXPECT_EQ(after.status.message(), "over");
}

TEST(Mailbox, DeliversRandomMessagesInRandomOrder) {
  for (unsigned seed = 0; seed < 30; ++seed) {
    SCOPED_TRACE(testing::Message() << "seed " << seed);
    std::mt19937 random(seed);
    Mailboxes mailboxes(3);
    struct Message {
      int from, to, tag;
      std::vector<std::byte> sent, got;
      TransferResult send, receive;
    };
    std::vector<Message> messages(40);
    std::vector<std::pair<Message*, bool>> calls;  // true for the receive
    for (std::size_t i = 0; i < messages.size(); ++i) {
      Message& message = messages[i];
      message.from = static_cast<int>(random() % 3);
      message.to = (message.from + 1 + static_cast<int>(random() % 2)) % 3;
      message.tag = static_cast<int>(i);
      message.sent =
          Sample(random() % 2 == 0 ? random() % 100 : random() % 100'000, static_cast<int>(i));
      message.got.resize(message.sent.size());
      calls.emplace_back(&message, false);
      calls.emplace_back(&message, true);
    }
    std::ranges::shuffle(calls, random);
    for (const auto& [message, is_receive] : calls) {
      if (is_receive) {
        mailboxes[message->to].Receive(message->from, message->tag, message->got,
                                       message->receive.Callback());
      } else {
        mailboxes[message->from].Send(message->to, message->tag, message->sent,
                                      message->send.Callback());
      }
      if (random() % 4 == 0) mailboxes.ProgressUntilIdle();
    }
    mailboxes.ProgressUntilIdle();
    for (const Message& message : messages) {
      ASSERT_TRUE(message.send.is_done && message.receive.is_done) << message.tag;
      ASSERT_EQ(message.got, message.sent) << message.tag;
    }
  }
}

TEST(Mailbox, TransfersBetweenHosts) {
  OnTwoHosts([](RankOfTwo& self) {
    const int other = 1 - self.rank;
    Doorbell& bell = self.board->flags(0).doorbell;
    Mailbox box(self.rank, 2, RankMap());
    box.Connect(other,
                std::make_unique<NetworkStream>(*self.transport, self.WakingEndpoint(), other));
    for (const std::size_t count : {4u, 2'000'000u, 40'000'000u}) {
      const std::vector<std::byte> sent = Sample(count, self.rank);
      std::vector<std::byte> got(count);
      TransferResult send, receive;
      box.Send(other, 0, sent, send.Callback());
      box.Receive(other, 0, got, receive.Callback());
      while (!send.is_done || !receive.is_done) {
        bell.SleepUnless([&] { return box.NeedsAttention(); }, Sleep::kWaiting,
                         In(std::chrono::seconds(20)));
        ASSERT_OK(box.Progress());
      }
      EXPECT_EQ(got, Sample(count, other));
    }
  });
}

}  // namespace
}  // namespace hora
