// Addresses, credentials and threads for tests that connect ranks over the loopback interface.
#pragma once

#include <functional>
#include <thread>
#include <vector>

#include "hora/net/secure/job_key.h"
#include "hora/net/socket/address.h"
#include "support/deadline.h"

namespace hora {

inline SocketAddress Loopback() { return *SocketAddress::Parse("127.0.0.1:0"); }

inline JobCredentials SampleCredentials(unsigned char key = 7) {
  KeyBytes secret;
  secret.fill(std::byte{key});
  return {.job_id = "a-job", .key = JobKey(secret)};
}

// Runs body(i) on `count` threads and joins them.
inline void OnThreads(int count, const std::function<void(int)>& body) {
  std::vector<std::jthread> threads;
  for (int i = 0; i < count; ++i) threads.emplace_back(body, i);
}

}  // namespace hora
