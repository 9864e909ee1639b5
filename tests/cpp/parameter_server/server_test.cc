#include "hora/parameter_server/server.h"

#include <gtest/gtest.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstdio>
#include <latch>

#include "hora/parameter_server/client.h"
#include "hora/parameter_server/key_sharding.h"
#include "support/loopback.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

using std::chrono::milliseconds;

// Runs servers on the loopback interface and connects workers to them.
class ServerJob {
 public:
  explicit ServerJob(int servers, JoinMessage config) : config_(config), servers_(servers) {
    for (int i = 0; i < servers; ++i) addresses_.push_back(Loopback());
    for (int i = 0; i < servers; ++i) Start(i);
    config_.group = 1;
    if (config_.timeout_ms == 0) config_.timeout_ms = 60'000;
  }
  ~ServerJob() {
    for (int i = 0; i < static_cast<int>(servers_.size()); ++i) {
      Stop(i);
      std::remove(SnapshotOf(i).c_str());
    }
  }

  void Start(int index) {
    auto server = ParameterServer::Start({.address = addresses_[index],
                                          .credentials = SampleCredentials(),
                                          .security_mode = SecurityMode::kChecksum,
                                          .snapshot = SnapshotOf(index),
                                          .save_every = milliseconds(1)});
    ASSERT_TRUE(server) << server.error().ToString();
    servers_[index] = std::move(*server);
    addresses_[index] = servers_[index]->address();
  }
  void Stop(int index) { servers_[index].reset(); }
  void set_group(std::uint64_t group) { config_.group = group; }  // for later connections

  std::unique_ptr<ParameterClient> Connect(std::uint32_t worker) const {
    return Connect(worker, config_.staleness);
  }
  std::unique_ptr<ParameterClient> Connect(std::uint32_t worker, std::uint32_t staleness) const {
    JoinMessage group = config_;
    group.worker = worker;
    group.staleness = staleness;
    return std::make_unique<ParameterClient>(
        ParameterClient::Options{.servers = addresses_,
                                 .credentials = SampleCredentials(),
                                 .security_mode = std::nullopt,
                                 .rank = static_cast<int>(worker),
                                 .group = group});
  }

 private:
  std::string SnapshotOf(int index) const {
    return testing::TempDir() + "hora-server-" + std::to_string(getpid()) + "." +
           std::to_string(index);
  }

  JoinMessage config_;
  std::vector<SocketAddress> addresses_;
  std::vector<std::unique_ptr<ParameterServer>> servers_;
};

// One tensor of several shards and one of a single element.
struct Model {
  std::vector<float> large = std::vector<float>(3 * kMaxShardElements + 5);
  std::vector<float> small = std::vector<float>(1);

  std::vector<SharedTensor> Tensors(std::span<const float> pushed = {}) {
    std::vector<SharedTensor> tensors(2);
    tensors[0] = {.name = HashOf("large"), .values = large};
    tensors[1] = {.name = HashOf("small"), .values = small};
    for (SharedTensor& tensor : tensors) {
      if (!pushed.empty()) tensor.push = pushed.first(tensor.values.size());
    }
    return tensors;
  }
  bool IsAll(float number) const {
    return std::ranges::all_of(large, [=](float each) { return each == number; }) &&
           small[0] == number;
  }
};

const std::vector<float>& Ones() {
  static const std::vector<float> ones(3 * kMaxShardElements + 5, 1);
  return ones;
}

TEST(ParameterServer, SynchronousWorkersReceiveTheMean) {
  for (const int servers : {1, 3}) {
    ServerJob job(servers, {.workers = 3});
    OnThreads(3, [&](int worker) {
      const auto client = job.Connect(static_cast<std::uint32_t>(worker));
      const std::vector<float> pushed(Ones().size(), static_cast<float>(worker));
      Model model;
      for (std::uint64_t step = 0; step < 5; ++step) {
        auto tensors = model.Tensors(pushed);
        const Status status = client->Exchange(step, 1, tensors);
        ASSERT_OK(status);
        ASSERT_TRUE(model.IsAll(static_cast<float>(step + 1)));
      }
      EXPECT_EQ(client->staleness(), 0u);
    });
  }
}

TEST(ParameterServer, ErrorFeedbackBoundsTheCompressionError) {
  constexpr int kSteps = 30;
  ServerJob job(2, {.workers = 1, .damps = 0});
  const auto client = job.Connect(0);
  std::vector<float> pushed(Ones().size());
  for (std::size_t i = 0; i < pushed.size(); ++i) pushed[i] = static_cast<float>(i % 7) - 3;
  for (const Compression& compression :
       {Compression{.codec = Codec::kInt4, .feedback = true},
        Compression{.codec = Codec::kTopK, .feedback = true, .share = 0.25f}}) {
    Model model;
    Model residuals;
    for (std::uint64_t step = 0; step < kSteps; ++step) {
      auto tensors = model.Tensors(pushed);
      tensors[0].residual = residuals.large;
      tensors[1].residual = residuals.small;
      for (SharedTensor& tensor : tensors) {
        tensor.name += static_cast<std::uint64_t>(compression.codec);
        tensor.compression = compression;
        tensor.compression.inside_hosts = true;
      }
      const Status status = client->Exchange(step, 1, tensors);
      ASSERT_OK(status);
    }
    float max_error = 0;
    for (std::size_t i = 0; i < pushed.size(); ++i) {
      max_error = std::max(max_error, std::abs(model.large[i] - kSteps * pushed[i]));
    }
    EXPECT_GT(max_error, 0) << ToString(compression);
    EXPECT_LE(max_error, 3 * 7) << ToString(
        compression);  // a value may stay in the residual for several steps
  }
}

// With 8 workers each push is scaled by 1/8, which is exact in floating point.
TEST(ParameterServer, EveryPushIsAppliedOnceAcrossServerRestarts) {
  constexpr int kWorkers = 8;
  constexpr int kSteps = 40;
  ServerJob job(2, {.workers = kWorkers, .staleness = 3, .damps = 0});
  std::atomic<int> steps = 0;  // of all workers
  std::latch done(kWorkers);
  std::jthread restarts([&] {
    for (int next = kSteps; next < kWorkers * kSteps; next += kSteps) {
      for (int now = steps; now < next; now = steps) steps.wait(now);
      job.Stop(next / kSteps % 2);
      job.Start(next / kSteps % 2);
    }
  });
  OnThreads(kWorkers, [&](int worker) {
    const auto client = job.Connect(static_cast<std::uint32_t>(worker));
    Model model;
    for (std::uint64_t step = 0; step < kSteps; ++step) {
      auto tensors = model.Tensors(Ones());
      const Status status = client->Exchange(step, 1, tensors);
      EXPECT_OK(status);
      ++steps;
      steps.notify_all();
    }
    EXPECT_LE(client->staleness(), 3u);
    done.arrive_and_wait();  // the scale is 1/8 only while all workers are connected
  });
  restarts.join();
  Model model;
  auto tensors = model.Tensors();
  ASSERT_OK(job.Connect(0)->Read(tensors));
  EXPECT_TRUE(model.IsAll(kSteps)) << model.small[0];
}

TEST(ParameterServer, MomentsCanBeReadAndSeeded) {
  const UpdateRule rule{.kind = UpdateRule::Kind::kSgd, .lr = 1, .beta1 = 0.5};
  std::vector<float> momentum(1);
  Model model;
  const auto tensors = [&] {
    return std::vector<SharedTensor>{{.name = 1,
                                      .values = model.small,
                                      .push = std::span(Ones()).first(1),
                                      .rule = rule,
                                      .moments = {momentum},
                                      .updates = 1}};
  };
  for (const float expected : {-1.0f, -1.5f - 1.0f}) {
    ServerJob job(1, {.workers = 1});
    const auto client = job.Connect(0);
    auto pushed = tensors();
    ASSERT_OK(client->Exchange(0, 1, pushed));
    EXPECT_EQ(model.small[0], expected);
    auto read = tensors();
    ASSERT_OK(client->Read(read));
    EXPECT_EQ(read[0].updates, 2u);
  }
  EXPECT_EQ(momentum[0], 1.5f);
}

TEST(ParameterServer, PausedAndDisconnectedWorkersAreNotAwaited) {
  ServerJob job(2, {.workers = 3});
  const auto exchange = [](ParameterClient& client, std::uint64_t step) {
    Model model;
    auto tensors = model.Tensors(Ones());
    const Status status = client.Exchange(step, 1, tensors);
    EXPECT_OK(status);
  };
  OnThreads(3, [&](int worker) {
    const auto client = job.Connect(static_cast<std::uint32_t>(worker));
    exchange(*client, 0);
    if (worker == 1) client->Pause();
    if (worker == 0) {
      exchange(*client, 1);  // worker 2 has disconnected without pausing
      client->Pause();
    }
    if (worker == 1) exchange(*client, 2);
  });
}

TEST(ParameterServer, ResumedWorkerIsAwaitedAgain) {
  ServerJob job(1, {.workers = 2, .timeout_ms = 100});
  const auto resumed = job.Connect(1);
  Model model;
  auto tensors = model.Tensors(Ones());
  ASSERT_OK(resumed->Read(tensors));
  resumed->Pause();
  resumed->Resume();
  ASSERT_OK(resumed->Read(tensors));
  EXPECT_EQ(job.Connect(0)->Exchange(0, 1, tensors).code(), StatusCode::kStalled);
}

TEST(ParameterServer, EditIsAppliedOnceAndKeepsLaterUpdates) {
  ServerJob job(2, {.workers = 1});
  const auto client = job.Connect(0);
  Model model;
  auto pushed = model.Tensors(Ones());
  ASSERT_OK(client->Exchange(0, 1, pushed));
  const std::vector<float> fives(Ones().size(), 5);
  for (int repetition = 0; repetition < 2; ++repetition) {
    Model before_the_push;
    auto edited = before_the_push.Tensors(fives);
    ASSERT_OK(client->Edit(1, edited));
    EXPECT_TRUE(before_the_push.IsAll(6));
  }
}

TEST(ParameterServer, NewGroupDeletesOnlyTheGroupsOfItsLineage) {
  ServerJob job(1, {.workers = 1});
  // Returns the value on the server, which is `seed` if the group did not exist.
  const auto read = [&job](std::uint64_t lineage, std::uint64_t number, float seed) {
    job.set_group((lineage << 32) + number);
    std::vector<float> values{seed};
    std::vector<SharedTensor> tensors{{.name = 1, .values = values}};
    EXPECT_OK(job.Connect(0)->Read(tensors));
    return values[0];
  };
  EXPECT_EQ(read(1, 0, 10), 10);
  EXPECT_EQ(read(2, 0, 20), 20);
  EXPECT_EQ(read(1, 1, 11), 11);
  EXPECT_EQ(read(2, 0, 0), 20);
  EXPECT_EQ(read(1, 0, 0), 0);
}

TEST(ParameterServer, StallErrorNamesTheLateWorker) {
  ServerJob job(1, {.workers = 2, .timeout_ms = 200});
  const auto late = job.Connect(1);
  Model late_model;
  auto read = late_model.Tensors();
  ASSERT_OK(late->Read(read));
  Model model;
  auto tensors = model.Tensors(Ones());
  const Status status = job.Connect(0)->Exchange(3, 1, tensors);
  EXPECT_EQ(status.code(), StatusCode::kStalled);
  EXPECT_NE(status.message().find("step 3 timed out after 0.2 s waiting for rank 1 (127.0.0.1:"),
            std::string::npos)
      << status.message();
}

TEST(ParameterServer, RejectsMismatchedSettingsAndLengths) {
  ServerJob job(1, {.workers = 1});
  Model model;
  auto tensors = model.Tensors(Ones());
  const auto client = job.Connect(0);
  ASSERT_OK(client->Exchange(0, 1, tensors));
  const Status other = job.Connect(0, 4)->Exchange(1, 1, tensors);
  EXPECT_NE(other.message().find("ranks disagree about ParameterServer: worker 0 has 1 workers, "
                                 "staleness 4, damp true, the others 1 workers, staleness 0"),
            std::string::npos)
      << other.message();
  std::vector<SharedTensor> shorter{{.name = HashOf("large"), .values = model.small}};
  EXPECT_EQ(client->Read(shorter).code(), StatusCode::kMismatch);
  shorter[0].push = std::span(Ones()).first(1);
  EXPECT_EQ(client->Exchange(1, 1, shorter).code(), StatusCode::kMismatch);
}

TEST(ParameterServer, UnreachableServerIsNamed) {
  ServerJob job(1, {.workers = 1});
  ParameterClient client({.servers = {*SocketAddress::Parse("127.0.0.1:1")},
                          .credentials = SampleCredentials(),
                          .security_mode = std::nullopt,
                          .group = {.workers = 1},
                          .reconnect_timeout = milliseconds(100)});
  Model model;
  auto tensors = model.Tensors(Ones());
  const Status status = client.Exchange(0, 1, tensors);
  EXPECT_NE(
      status.message().find("cannot reach the parameter server at 127.0.0.1:1: connection refused"),
      std::string::npos)
      << status.message();
}

}  // namespace
}  // namespace hora
