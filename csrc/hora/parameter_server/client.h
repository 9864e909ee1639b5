// A worker's way to the parameter servers.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/status.h"
#include "hora/net/secure/channel.h"
#include "hora/net/secure/job_key.h"
#include "hora/net/socket/address.h"
#include "hora/parameter_server/message.h"

namespace hora {

// A parameter as this worker has it; the memory is the caller's.
struct SharedTensor {
  std::uint64_t name = 0;                   // HashOf: the same on all workers
  std::span<float> values{};                // what servers get that have none; then theirs
  std::span<const float> push{};            // what was learnt; none: zeros
  UpdateRule rule{};                        // how the push counts
  Compression compression{};                // how the push travels
  std::vector<std::span<float>> moments{};  // each as long as the values, or none
  std::uint64_t updates = 0;                // in values and moments
};

// Owns a connection to each server, and renews one that ends: the server may have been started
// anew. Then it repeats what has not been answered, which counts once all the same. Owns also what
// codecs have lost of pushes, for the next ones. Calls block; one thread at a time. Errors name the
// server, or the workers that keep the others waiting.
class ParameterClient {
 public:
  struct Options {
    std::vector<SocketAddress> servers;
    JobCredentials credentials;
    std::optional<SecurityMode> security_mode;  // nullopt: as DefaultSecurityMode says
    int rank = -1;
    JoinMessage group;
    Duration reconnect_timeout = std::chrono::seconds(30);  // for a server that has gone
    // Asked about every second while it waits, and after signals: the wait ends with its error.
    std::function<Status()> interrupted = [] { return Status::Ok(); };
  };

  explicit ParameterClient(Options options);
  ~ParameterClient();

  // Pushes what was learnt in a step, and waits for the values to go on with.
  Status Exchange(std::uint64_t step, double weight, std::span<SharedTensor> tensors);
  // Gets values, moments and their updates as they are now.
  Status Read(std::span<SharedTensor> tensors);
  // Until the next Exchange no worker waits for this one.
  void Pause();

  // The most steps that it has been ahead of what the values have of the slowest worker.
  std::uint64_t staleness() const;

 private:
  class Conversation;
  std::unique_ptr<Conversation> conversation_;
};

}  // namespace hora
