// Tests the connection phase of a multi-host job, after its rendezvous.
#include "hora/engine/job_network.h"

#include <gtest/gtest.h>

#include <array>
#include <memory>
#include <string>
#include <vector>

#include "hora/engine/job_config.h"
#include "hora/membership/local/host_group.h"
#include "membership/store_job.h"

namespace hora {
namespace {

constexpr int kSize = 3;
using Addresses = std::vector<std::vector<SocketAddress>>;  // by rank

// Returns a loopback address without a listener. The kernel does not reuse the port soon.
SocketAddress ClosedAddress() {
  auto closed = TcpTransport::Listen({.bind = {Loopback()}, .credentials = SampleCredentials()});
  EXPECT_TRUE(closed) << closed.error().ToString();
  return (*closed)->addresses().front();
}

// Three hosts with one rank each, in the state after the rendezvous.
class JobNetworkStart : public ::testing::Test {
 protected:
  void SetUp() override {
    config_.start_timeout = std::chrono::seconds(60);
    for (int rank = 0; rank < kSize; ++rank) {
      auto network = TcpTransport::Listen({.rank = rank,
                                           .bind = {Loopback()},
                                           .credentials = SampleCredentials(),
                                           .control = SecurityMode::kTls,
                                           .data = SecurityMode::kChecksum});
      ASSERT_TRUE(network) << network.error().ToString();
      addresses_.push_back((*network)->addresses());
      networks_.push_back(std::move(*network));
    }
  }
  Result<std::shared_ptr<JobNetwork>> Open(int rank, Addresses addresses) {
    const auto index = static_cast<std::size_t>(rank);
    networks_[index]->Begin(1, std::move(addresses));
    auto host = FormHostGroup({.tunables = TunablesOf(config_)});
    EXPECT_TRUE(host) << host.error().ToString();
    JobGroup group{.host = std::move(*host),
                   .layout = HostLayout({1, 1, 1}),
                   .host_names = {"h1", "h2", "h3"},
                   .store = store_.Connect(rank),
                   .transport = networks_[index],
                   .generation = 1};
    return JobNetwork::Open(rank, config_, std::move(group));
  }

  Config config_;
  StoreJob store_;
  std::vector<std::shared_ptr<TcpTransport>> networks_;
  Addresses addresses_;
};

TEST_F(JobNetworkStart, ConnectsAllRanks) {
  OnThreads(kSize, [&](int rank) {
    const auto network = Open(rank, addresses_);
    EXPECT_TRUE(network) << network.error().ToString();
  });
}

TEST_F(JobNetworkStart, ConnectionErrorReachesTheWaitingRanks) {
  Addresses wrong = addresses_;
  const SocketAddress closed = ClosedAddress();
  wrong[0] = wrong[1] = {closed};  // neither rank can reach the other
  std::array<Status, kSize> errors;
  const TimePoint begun = SteadyClock::Instance().Now();
  OnThreads(kSize, [&](int rank) {
    const auto network = Open(rank, rank < 2 ? wrong : addresses_);
    if (!network) errors[static_cast<std::size_t>(rank)] = network.error();
  });
  EXPECT_LT(SteadyClock::Instance().Now() - begun, std::chrono::seconds(20));
  for (const Status& status : errors) {
    EXPECT_NE(status.message().find(closed.ToString()), std::string::npos) << status.ToString();
  }
  EXPECT_NE(errors[2].message().find("rank 0 on h1"), std::string::npos) << errors[2].ToString();
}

}  // namespace
}  // namespace hora
