#pragma once

#include <gtest/gtest.h>

#include <memory>

#include "hora/membership/store/client.h"
#include "hora/membership/store/server.h"
#include "support/loopback.h"

namespace hora {

inline JobCredentials CredentialsOf(int round) {
  JobCredentials credentials = SampleCredentials();
  if (round != 0) credentials.job_id += "#" + std::to_string(round);
  return credentials;
}

// A store on the loopback interface and the ranks that know of it.
class StoreJob {
 public:
  explicit StoreJob(SecurityMode security_mode = SecurityMode::kMac) : protection_(security_mode) {
    Start(Loopback());
  }

  void Start(const SocketAddress& address) {
    auto server = StoreServer::Start(address, SampleCredentials(), protection_);
    ASSERT_TRUE(server) << server.error().ToString();
    server_ = std::move(*server);
    address_ = server_->address();
  }
  void Stop() { server_.reset(); }

  const SocketAddress& address() const { return address_; }
  StoreServer& server() { return *server_; }

  // As a rank of this round of the job.
  std::unique_ptr<Store> Connect(int rank, int round = 0) const {
    auto store = ConnectToStore(address_, rank, CredentialsOf(round), protection_,
                                In(std::chrono::seconds(20)));
    EXPECT_TRUE(store) << store.error().ToString();
    return store ? std::move(*store) : nullptr;
  }

 private:
  SecurityMode protection_;
  SocketAddress address_;
  std::unique_ptr<StoreServer> server_;
};

}  // namespace hora
