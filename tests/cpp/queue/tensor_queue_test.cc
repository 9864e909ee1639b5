#include "hora/queue/tensor_queue.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <array>
#include <span>
#include <thread>

#include "hora/base/check.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

TensorEntry Entry(const std::string& name) {
  TensorEntry entry;
  entry.request.name = name;
  entry.handle = std::make_shared<Handle>(name);
  return entry;
}

TensorEntry Join(const std::string& name) {
  TensorEntry entry = Entry(name);
  entry.request.params.kind = OpKind::kJoin;
  return entry;
}

std::vector<std::string> NamesOf(const std::vector<TensorEntry*>& entries) {
  std::vector<std::string> names;
  for (const TensorEntry* entry : entries) names.push_back(entry->request.name);
  return names;
}

TEST(TensorQueue, DrainsInOrderOfSubmissionOnce) {
  TensorQueue queue;
  ASSERT_OK(queue.Push(Entry("b")));
  ASSERT_OK(queue.Push(Entry("a")));
  EXPECT_TRUE(queue.has_fresh());
  std::vector<TensorEntry*> fresh;
  queue.Drain(fresh);
  EXPECT_EQ(NamesOf(fresh), (std::vector<std::string>{"b", "a"}));
  EXPECT_FALSE(queue.has_fresh());
  EXPECT_EQ(queue.pending(), 2u);
  ASSERT_OK(queue.Push(Entry("c")));
  queue.Drain(fresh);
  EXPECT_EQ(NamesOf(fresh), (std::vector<std::string>{"b", "a", "c"}));
}

TEST(TensorQueue, DrainWritesEachInputOnceAndWithoutTheLock) {
  TensorQueue queue;
  int writes = 0;
  TensorEntry entry = Entry("a");
  entry.write_input = [&] {
    ++writes;
    EXPECT_OK(queue.Push(Entry("b")));
  };
  ASSERT_OK(queue.Push(std::move(entry)));
  EXPECT_EQ(writes, 0);
  std::vector<TensorEntry*> fresh;
  queue.Drain(fresh);
  queue.Drain(fresh);
  EXPECT_EQ(writes, 1);
  EXPECT_EQ(NamesOf(fresh), (std::vector<std::string>{"a", "b"}));
}

TEST(TensorQueue, DefersCallsInOrderUntilTheirNamesAreFree) {
  TensorQueue queue;
  std::uint64_t number = 0;
  for (const char* name : {"a", "b", "a", "b", "a"}) {
    TensorEntry entry = Entry(name);
    entry.call.number = ++number;
    ASSERT_OK(queue.Push(std::move(entry)));
  }
  std::vector<TensorEntry*> first, second;
  queue.Drain(first);
  ASSERT_EQ(first.size(), 2u);
  queue.Remove(first[1]);
  EXPECT_FALSE(queue.has_fresh());
  queue.Remove(first[0]);
  queue.Drain(second);
  EXPECT_EQ(NamesOf(second), (std::vector<std::string>{"a", "b"}));
  EXPECT_EQ(queue.last_named_call().load(), 4u);
  EXPECT_EQ(queue.Close(Status(StatusCode::kShutDown, "over")).size(), 3u);
}

TEST(TensorQueue, DefersGeneratedNamesAndAJoinBehindThem) {
  const auto generated = [](const std::string& name) {
    TensorEntry entry = Entry(name);
    entry.handle->set_has_generated_name(true);
    return entry;
  };
  for (const bool closes : {false, true}) {
    TensorQueue queue;
    std::vector<std::shared_ptr<Handle>> pushed, removed;
    for (const char* name : {"a", "a", "a"}) {
      TensorEntry entry = generated(name);
      pushed.push_back(entry.handle);
      ASSERT_OK(queue.Push(std::move(entry)));
    }
    EXPECT_FALSE(queue.Push(Entry("a")).ok());
    ASSERT_OK(queue.Push(Join("join")));
    EXPECT_FALSE(queue.Push(Entry("b")).ok());
    if (closes) {
      EXPECT_EQ(queue.Close(Status(StatusCode::kShutDown, "over")).size(), 4u);
      continue;
    }
    for (const std::vector<std::string>& names :
         std::vector<std::vector<std::string>>{{"a"}, {"a"}, {"a", "join"}}) {
      std::vector<TensorEntry*> fresh;
      queue.Drain(fresh);
      ASSERT_EQ(NamesOf(fresh), names);
      removed.push_back(queue.Remove(fresh[0]));
    }
    EXPECT_EQ(removed, pushed);
  }
}

// Pushes torch.distributed calls on parts of one buffer.
class CallsOnOneBuffer : public ::testing::Test {
 protected:
  using Names = std::vector<std::string>;

  TensorView View(std::size_t begin, std::int64_t count) {
    return {.data = &memory_[begin], .dtype = DType::kUInt8, .shape = {count}};
  }

  void Push(const std::string& name, TensorEntry entry) {
    entry.request.name = name;
    entry.handle = std::make_shared<Handle>(name);
    entry.call.number = ++number_;
    ASSERT_OK(queue_.Push(std::move(entry)));
  }

  Names Drain() {
    std::vector<TensorEntry*> fresh;
    queue_.Drain(fresh);
    return NamesOf(fresh);
  }

  TensorQueue queue_;

 private:
  std::array<std::byte, 64> memory_{};
  std::uint64_t number_ = 0;
};

TEST_F(CallsOnOneBuffer, ConflictingCallAndAllLaterCallsAreDeferred) {
  Push("first", {.input = View(0, 8), .output = View(8, 8)});
  Push("reads the same input", {.input = View(0, 8), .output = View(16, 8)});
  Push("reads the output", {.input = View(15, 1), .output = View(24, 8)});
  Push("independent", {.input = View(32, 8), .output = View(32, 8)});
  Push("writes the input", {.input = View(40, 8), .output = View(7, 1)});
  EXPECT_EQ(Drain(), (Names{"first", "reads the same input"}));
  queue_.Remove(queue_.Find("first"));
  EXPECT_EQ(Drain(), (Names{"reads the output", "independent"}));
  queue_.Remove(queue_.Find("reads the same input"));
  EXPECT_EQ(Drain(), Names{"writes the input"});
}

TEST_F(CallsOnOneBuffer, GapsBetweenTheTensorsOfACallAreFree) {
  Push("parts", {.input = View(0, 64),  // only the size of the parts
                 .input_parts = {View(0, 4).bytes(), View(16, 4).bytes()},
                 .output_parts = {View(8, 4).bytes(), View(24, 4).bytes()}});
  Push("gaps", {.input = View(4, 4), .output = View(4, 4), .rest = {{View(12, 4), View(12, 4)}}});
  Push("second tensor", {.input = View(15, 1), .output = View(32, 1)});
  EXPECT_EQ(Drain(), (Names{"parts", "gaps"}));
}

TEST_F(CallsOnOneBuffer, EarlyCompletionReleasesTheMemory) {
  for (const char* name : {"a", "b", "c"}) Push(name, {.input = View(0, 8), .output = View(0, 8)});
  EXPECT_EQ(Drain(), Names{"a"});
  queue_.CompleteEarly(*queue_.Find("a"), Status::Ok());
  EXPECT_EQ(Drain(), Names{"b"});
  queue_.Remove(queue_.Find("a"));
  EXPECT_EQ(Drain(), Names{});
  EXPECT_EQ(queue_.Close(Status(StatusCode::kShutDown, "closed")).size(), 2u);
}

TEST(TensorQueue, ANameIsFreeAgainOnceRemoved) {
  TensorQueue queue;
  ASSERT_OK(queue.Push(Entry("x")));
  const Status rejected = queue.Push(Entry("x"));
  EXPECT_EQ(rejected.code(), StatusCode::kInvalidArgument);
  EXPECT_NE(rejected.message().find("'x'"), std::string::npos);
  ASSERT_NE(queue.Find("x"), nullptr);
  EXPECT_EQ(queue.Remove(queue.Find("x"))->name(), "x");
  EXPECT_EQ(queue.Find("x"), nullptr);
  EXPECT_OK(queue.Push(Entry("x")));
}

TEST(TensorQueue, RemovesManyInOrderWithoutMovingTheOthers) {
  TensorQueue queue;
  std::vector<TensorEntry*> first;
  for (int i = 0; i < 300; ++i) ASSERT_OK(queue.Push(Entry("t" + std::to_string(i))));
  queue.Drain(first);
  std::vector<std::shared_ptr<Handle>> handles;
  queue.Remove(std::span(first).subspan(100, 100), handles);
  ASSERT_EQ(handles.size(), 100u);
  for (int i = 0; i < 100; ++i) EXPECT_EQ(handles[i]->name(), "t" + std::to_string(100 + i));
  EXPECT_EQ(queue.pending(), 200u);
  std::vector<TensorEntry*> second;
  for (int i = 0; i < 100; ++i) ASSERT_OK(queue.Push(Entry("u" + std::to_string(i))));
  queue.Drain(second);
  EXPECT_EQ(queue.Find("t99"), first[99]) << "entries never move";
  EXPECT_EQ(queue.Find("t100"), nullptr);
}

TEST(TensorQueue, PendingListsOperationsInSubmissionOrder) {
  TensorQueue queue;
  const TimePoint before = SteadyClock::Instance().Now() - std::chrono::milliseconds(20);
  ASSERT_OK(queue.Push(Entry("b")));
  ASSERT_OK(queue.Push(Join("a")));
  const std::vector<PendingOperation> pending = queue.Pending();
  ASSERT_EQ(pending.size(), 2u);
  EXPECT_EQ(pending[0].name, "b");
  EXPECT_EQ(pending[0].kind, OpKind::kAllreduce);
  EXPECT_EQ(pending[1].name, "a");
  EXPECT_EQ(pending[1].kind, OpKind::kJoin);
  EXPECT_GE(pending[0].since, before);
  EXPECT_LE(pending[0].since, pending[1].since);
  queue.Remove(queue.Find("b"));
  EXPECT_EQ(queue.Pending().size(), 1u);
}

TEST(TensorQueue, RejectsSubmissionsWhileAJoinIsPending) {
  TensorQueue queue;
  ASSERT_OK(queue.Push(Entry("before")));
  ASSERT_OK(queue.Push(Join("join")));
  for (const Status& rejected : {queue.Push(Entry("after")), queue.Push(Join("again"))}) {
    EXPECT_EQ(rejected.code(), StatusCode::kInvalidArgument);
    EXPECT_NE(rejected.message().find("has joined"), std::string::npos) << rejected.message();
  }
  queue.Remove(queue.Find("before"));
  EXPECT_FALSE(queue.Push(Entry("after")).ok());
  queue.Remove(queue.Find("join"));
  EXPECT_OK(queue.Push(Entry("after")));
}

TEST(TensorQueue, FreshBytesCountEveryTensorOfAGroup) {
  TensorQueue queue;
  TensorEntry entry = Entry("group");
  entry.input = {.data = nullptr, .dtype = DType::kFloat32, .device = {}, .shape = Shape{3}};
  TensorPair second;
  second.input = {.data = nullptr, .dtype = DType::kFloat64, .device = {}, .shape = Shape{2}};
  entry.rest.push_back(second);
  ASSERT_OK(queue.Push(std::move(entry)));
  EXPECT_EQ(queue.fresh_bytes(), 4u * 3 + 8u * 2);
}

TEST(TensorQueue, ExpectsMoreOnlyIfAllFreshEntriesDo) {
  TensorQueue queue;
  const auto push = [&](const std::string& name, bool expects_more) {
    TensorEntry entry = Entry(name);
    entry.handle->set_expects_more(expects_more);
    EXPECT_OK(queue.Push(std::move(entry)));
    return queue.fresh_expects_more();
  };
  EXPECT_TRUE(push("a", true));
  const TimePoint first = queue.fresh_since();
  EXPECT_TRUE(push("b", true));
  EXPECT_EQ(queue.fresh_since(), first);
  EXPECT_FALSE(push("c", false));
  EXPECT_FALSE(push("d", true));

  std::vector<TensorEntry*> fresh;
  queue.Drain(fresh);
  const TimePoint drained = Now();
  EXPECT_TRUE(push("e", true));
  EXPECT_GE(queue.fresh_since(), drained);
}

TEST(TensorQueue, CloseReturnsPendingHandlesAndRejectsPushes) {
  TensorQueue queue;
  ASSERT_OK(queue.Push(Entry("x")));
  const Status why(StatusCode::kShutDown, "gone");
  EXPECT_EQ(queue.Close(why).size(), 1u);
  EXPECT_EQ(queue.Push(Entry("y")), why);
  EXPECT_TRUE(queue.Close(Status(StatusCode::kInternal, "later")).empty());
  EXPECT_EQ(queue.Push(Entry("y")), why) << "the first reason stays";
}

TEST(TensorQueue, EveryPushOfManyThreadsIsDrainedExactlyOnce) {
  constexpr int kThreads = 4;
  constexpr int kEach = 500;
  TensorQueue queue;
  std::vector<TensorEntry*> fresh;
  {
    std::vector<std::jthread> threads;
    for (int t = 0; t < kThreads; ++t) {
      threads.emplace_back([&queue, t] {
        for (int i = 0; i < kEach; ++i) {
          ASSERT_OK(queue.Push(Entry(std::to_string(t) + "." + std::to_string(i))));
        }
      });
    }
    while (fresh.size() < kThreads * kEach) queue.Drain(fresh);
  }
  EXPECT_EQ(queue.pending(), static_cast<std::size_t>(kThreads * kEach));
  EXPECT_FALSE(queue.has_fresh());
}

TEST(Handle, CompletesOnce) {
  Handle handle("x");
  EXPECT_FALSE(handle.done());
  handle.Complete(Status(StatusCode::kTimeout, "late"));
  EXPECT_TRUE(handle.done());
  EXPECT_EQ(handle.status().message(), "late");
  EXPECT_THROW(handle.Complete(Status::Ok()), InvariantError);
}

TEST(Gathered, IsAlignedAndMayBeEmpty) {
  const auto memory = std::make_shared<OutputPool>(1u << 20);
  Gathered gathered({1, 2}, 12, memory);
  EXPECT_EQ(reinterpret_cast<std::uintptr_t>(gathered.bytes().data()) % 64, 0u);
  EXPECT_EQ(gathered.bytes().size(), 12u);
  EXPECT_TRUE(Gathered({0, 0}, 0, memory).bytes().empty());
}

}  // namespace
}  // namespace hora
