// Tests torch.distributed calls that run or return before their negotiation.
#include "hora/engine/lanes/direct_calls.h"

#include <gtest/gtest.h>

#include <latch>
#include <numeric>
#include <vector>

#include "support/rank_group.h"

namespace hora {
namespace {

using testing::RankContext;
using Floats = std::vector<float>;

TensorView FloatView(Floats& values) {
  return {.data = reinterpret_cast<std::byte*>(values.data()),
          .dtype = DType::kFloat32,
          .shape = {std::ssize(values)}};
}

// Submits calls as the torch.distributed bindings do.
class GroupMember {
 public:
  explicit GroupMember(RankContext& context) : context_(context) {}

  std::shared_ptr<Handle> Allreduce(Floats& values) { return Submit(InPlace(values)); }

  std::shared_ptr<Handle> Broadcast(Floats& values, int root) {
    TensorEntry entry = InPlace(values);
    entry.request.params.kind = OpKind::kBroadcast;
    entry.request.params.root_rank = root;
    return Submit(std::move(entry));
  }

  std::shared_ptr<Handle> Allgather(Floats& input, std::vector<Floats>& outputs) {
    TensorEntry entry{.request = {.params = {.kind = OpKind::kAllgather, .shape = {0}},
                                  .first_dims = {std::ssize(input)}},
                      .input = FloatView(input)};
    for (Floats& output : outputs) entry.output_parts.push_back(FloatView(output).bytes());
    return Submit(std::move(entry));
  }

  // Gathers on rank 0. `outputs` is empty on the other ranks.
  std::shared_ptr<Handle> Gather(Floats& input, Floats& outputs) {
    const auto size = static_cast<std::size_t>(context_.size());
    TensorEntry entry{.request = {.params = {.kind = OpKind::kAlltoall, .shape = {0}}},
                      .input = FloatView(input),
                      .splits = std::vector<std::int64_t>(size),
                      .input_parts = std::vector<std::span<std::byte>>(size),
                      .call = {.root = 0, .flows_to_root = true}};
    entry.splits[0] = std::ssize(input);
    entry.input_parts[0] = entry.input.bytes();
    const std::span<std::byte> all = FloatView(outputs).bytes();
    for (std::size_t i = 0; i < size; ++i) {
      entry.output_parts.push_back(all.subspan(i * all.size() / size, all.size() / size));
    }
    return Submit(std::move(entry));
  }

 private:
  static TensorEntry InPlace(Floats& values) {
    const TensorView view = FloatView(values);
    return {.request = {.params = {.shape = view.shape}}, .input = view, .output = view};
  }

  std::shared_ptr<Handle> Submit(TensorEntry entry) {
    entry.call.number = context_.set().calls().Add("call");
    entry.request.name = CallSequence::NameOf(entry.call.number);
    const auto handle = entry.handle = std::make_shared<Handle>(entry.request.name);
    EXPECT_EQ(context_.set().Submit(std::move(entry), /*will_wait=*/false), Status::Ok());
    return handle;
  }

  RankContext& context_;
};

// Returns the call's status, or its verdict if the call has completed early.
Status VerdictOf(RankContext& rank, const std::shared_ptr<Handle>& handle) {
  if (Status status = rank.Wait(handle); !status.ok()) return status;
  const auto& confirmation = handle->outcome().confirmation;
  return confirmation == nullptr ? Status::Ok() : rank.Wait(confirmation);
}

class DirectCallsOn : public ::testing::TestWithParam<std::vector<int>> {
 protected:
  int size() const { return std::reduce(GetParam().begin(), GetParam().end()); }
  bool is_one_host() const { return GetParam().size() == 1; }
  void Run(const std::function<void(RankContext&, GroupMember&)>& body) const {
    const std::vector<int> hosts = is_one_host() ? std::vector<int>() : GetParam();
    testing::RunRanks({.size = size(), .config = {}, .hosts = hosts}, [&](RankContext& rank) {
      GroupMember member(rank);
      body(rank, member);
    });
  }
};

// CTest label: tsan-ci
INSTANTIATE_TEST_SUITE_P(Hosts, DirectCallsOn, ::testing::Values(std::vector{1, 1, 1}),
                         [](const auto& hosts) { return std::to_string(hosts.param.size()); });
INSTANTIATE_TEST_SUITE_P(OtherHosts, DirectCallsOn,
                         ::testing::Values(std::vector{3}, std::vector{2, 2}),
                         [](const auto& hosts) { return std::to_string(hosts.param.size()); });

TEST_P(DirectCallsOn, SenderOfAGatherDoesNotWaitForOtherSenders) {
  std::latch sent(1);
  Run([&](RankContext& rank, GroupMember& member) {
    Floats input(1000, static_cast<float>(rank.rank()));
    Floats outputs(rank.rank() == 0 ? 1000 * static_cast<std::size_t>(size()) : 0);
    if (rank.rank() == 2) sent.wait();
    EXPECT_EQ(rank.Wait(member.Gather(input, outputs)), Status::Ok());
    input.assign(input.size(), -1);  // the call has released the input
    if (rank.rank() == 1) sent.count_down();
    for (std::size_t i = 0; i < outputs.size(); ++i) ASSERT_EQ(outputs[i], i / 1000);
  });
}

// CTest label: tsan-ci
TEST_P(DirectCallsOn, MismatchLeavesTheTensorsUnchangedAndTheGroupUsable) {
  Run([&](RankContext& rank, GroupMember& member) {
    for (const std::size_t count : {3u, 900'000u}) {
      Floats wrong(count + (rank.rank() == 2), 1), right(count, 1);
      const auto failing = member.Allreduce(wrong), next = member.Allreduce(right);
      const Status status = rank.Wait(failing);
      EXPECT_EQ(status.code(), StatusCode::kMismatch);
      EXPECT_NE(status.message().find("rank 2: [" + std::to_string(count + 1)), std::string::npos)
          << status.message();
      EXPECT_EQ(wrong, Floats(wrong.size(), 1));
      EXPECT_EQ(rank.Wait(next), Status::Ok());
      EXPECT_EQ(right, Floats(count, static_cast<float>(size())));
    }
  });
}

TEST_P(DirectCallsOn, RanksThatOnlySendKnowOfTheirMismatchAfterTheNextAllreduce) {
  Run([&](RankContext& rank, GroupMember& member) {
    Floats own(4, static_cast<float>(rank.rank())), sum(1, 1);
    const auto broadcast = member.Broadcast(own, rank.rank());
    const Status first = rank.Wait(broadcast);
    EXPECT_EQ(rank.Wait(member.Allreduce(sum)), Status::Ok());
    EXPECT_EQ(sum[0], size());
    EXPECT_TRUE(!first.ok() || broadcast->outcome().confirmation->done());
    EXPECT_EQ(VerdictOf(rank, broadcast).code(), StatusCode::kMismatch);
    EXPECT_EQ(own[0], rank.rank());
  });
}

TEST_P(DirectCallsOn, WrongAllgatherOutputsFailOnlyTheirRank) {
  Run([&](RankContext& rank, GroupMember& member) {
    for (const std::size_t wrong_part : {0u, 1u}) {
      Floats input(5, 1);
      std::vector<Floats> outputs(static_cast<std::size_t>(size()), Floats(5));
      if (rank.rank() == 1) outputs[wrong_part].resize(4);
      const bool is_right = rank.rank() != 1;
      EXPECT_EQ(VerdictOf(rank, member.Allgather(input, outputs)).code(),
                is_right ? StatusCode::kOk : StatusCode::kInvalidArgument);
      for (const Floats& output : outputs) EXPECT_EQ(output, Floats(output.size(), is_right));
    }
  });
}

TEST_P(DirectCallsOn, ReceiverOfABroadcastDoesNotWaitForALateRank) {
  if (is_one_host()) GTEST_SKIP() << "the ranks of one host negotiate first";
  std::latch received(1);
  Run([&](RankContext& rank, GroupMember& member) {
    Floats values(4, static_cast<float>(rank.rank() + 7));
    if (rank.rank() == size() - 1) received.wait();
    EXPECT_EQ(rank.Wait(member.Broadcast(values, 0)), Status::Ok());
    if (rank.rank() == 1) received.count_down();
    EXPECT_EQ(values, Floats(4, 7));
  });
}

// CTest label: tsan-ci
TEST_P(DirectCallsOn, CallsOnOneTensorRunInOrder) {
  Run([&](RankContext& rank, GroupMember& member) {
    Floats values(100'000, 1);
    const std::vector handles = {member.Allreduce(values), member.Allreduce(values)};
    for (const auto& handle : handles) EXPECT_EQ(rank.Wait(handle), Status::Ok());
    EXPECT_EQ(values, Floats(values.size(), static_cast<float>(size() * size())));
  });
}

// CTest label: tsan-ci
TEST_P(DirectCallsOn, CallsMayOverlapOnOneRankOnly) {
  Run([&](RankContext& rank, GroupMember& member) {
    const auto ranks = static_cast<float>(size());
    for (const std::size_t count : {3u, 900'000u}) {
      Floats first(count, 1), other(count, 1);
      Floats& second = rank.rank() == 1 ? first : other;
      const std::vector handles = {member.Allreduce(first), member.Allreduce(second)};
      EXPECT_EQ(rank.Wait(handles[1]), Status::Ok());
      EXPECT_EQ(rank.Wait(handles[0]), Status::Ok());
      EXPECT_EQ(second, Floats(count, 2 * ranks - 1));
    }
  });
}

}  // namespace
}  // namespace hora
