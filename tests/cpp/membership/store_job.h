// A store server for tests.
#pragma once

#include <gtest/gtest.h>

#include <memory>

#include "hora/membership/store/client.h"
#include "hora/membership/store/server.h"
#include "support/loopback.h"

namespace hora {

inline JobCredentials CredentialsOf(int attempt) {
  JobCredentials credentials = SampleCredentials();
  if (attempt != 0) credentials.job_id += "#" + std::to_string(attempt);
  return credentials;
}

// Runs a store on the loopback interface and connects clients to it.
class StoreJob {
 public:
  explicit StoreJob(SecurityMode security_mode = SecurityMode::kTls)
      : security_mode_(security_mode) {
    Start(Loopback());
  }

  void Start(const SocketAddress& address) {
    auto server = StoreServer::Start(address, SampleCredentials(), security_mode_);
    ASSERT_TRUE(server) << server.error().ToString();
    server_ = std::move(*server);
    address_ = server_->address();
  }
  void Stop() { server_.reset(); }

  const SocketAddress& address() const { return address_; }
  StoreServer& server() { return *server_; }

  // Connects as `rank` of the given attempt of the job.
  std::unique_ptr<Store> Connect(int rank, int attempt = 0) const {
    auto store = ConnectToStore(address_.ToString(), rank, CredentialsOf(attempt), security_mode_,
                                In(std::chrono::seconds(20)));
    EXPECT_TRUE(store) << store.error().ToString();
    return store ? std::move(*store) : nullptr;
  }

 private:
  SecurityMode security_mode_;
  SocketAddress address_;
  std::unique_ptr<StoreServer> server_;
};

}  // namespace hora
