// The client through which a worker pushes to and pulls from the parameter servers.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/status.h"
#include "hora/net/secure/channel.h"
#include "hora/net/secure/job_key.h"
#include "hora/net/socket/address.h"
#include "hora/parameter_server/key_sharding.h"
#include "hora/parameter_server/message.h"

namespace hora {

// A worker's view of one parameter. The caller owns the memory.
struct SharedTensor {
  std::uint64_t name = 0;                   // HashOf(parameter name); equal on all workers
  std::span<float> values{};                // initializes missing shards; receives the result
  std::span<const float> push{};            // the gradient or delta; empty means zeros
  UpdateRule rule{};                        // how the server applies the push
  Compression compression{};                // how the push is encoded
  std::span<float> residual{};              // error feedback; empty or the size of `values`
  std::vector<std::span<float>> moments{};  // each the size of `values`; may be empty
  std::uint64_t updates = 0;                // number of updates in `values` and `moments`
};

// Owns one connection per server. If a connection closes, reconnects (the server may have
// restarted) and resends unanswered requests; the server applies each push only once.
// Calls block. Not thread-safe. Errors name the server, or
// the workers that stall the others.
// A CancellationScope ends the waits.
class ParameterClient {
 public:
  struct Options {
    std::vector<SocketAddress> servers;
    JobCredentials credentials;
    std::optional<SecurityMode> security_mode;  // nullopt selects DefaultSecurityMode
    int rank = -1;
    JoinMessage group;
    Duration reconnect_timeout = std::chrono::seconds(30);
  };

  explicit ParameterClient(Options options);
  ~ParameterClient();

  // Pushes the tensors for `step` and waits for their updated values.
  Status Exchange(std::uint64_t step, double weight, std::span<SharedTensor> tensors);
  // Fetches the current values, moments and update counts.
  Status Read(std::span<SharedTensor> tensors) { return Run(nullptr, 0, tensors); }
  // Reports that the training script changed each tensor from `values` to `push`; see Shard::Edit.
  // The shards that changed receive their current values.
  Status Edit(std::uint64_t revision, std::span<SharedTensor> tensors) {
    return Run(nullptr, revision, tensors);
  }
  // Lets the other workers proceed without this one until its next Exchange or Resume.
  void Pause() { Notify(PauseMessage{}); }
  // Ends a pause. It has taken effect on the servers when a subsequent Read returns.
  void Resume() { Notify(ResumeMessage{}); }

  // Returns the largest number of steps by which this worker has been ahead of the slowest worker.
  std::uint64_t staleness() const { return staleness_; }

 private:
  struct ShardRequest;
  struct Link;

  // Runs a push if `push` is set, an edit if `revision` is not 0, and otherwise a read.
  Status Run(const PushMessage* push, std::uint64_t revision, std::span<SharedTensor> tensors);
  // Sends a message that has no reply to the connected servers.
  void Notify(const ServerMessage& message);
  void AssignShards(std::span<SharedTensor> tensors);
  void EncodePush(ShardRequest& shard) const;
  Status Connect(Link& link);
  static void Disconnect(Link& link);
  Status Advance(Link& link);
  Status Send(Link& link);
  Status Receive(Link& link);
  Status HandleReply(Link& link, const ShardMessage& message);
  Frame EncodeRequest(const Link& link, std::uint64_t key) const;
  Frame EncodeSeed(const Link& link, std::uint64_t key) const;
  Status Wait(TimePoint& check_at);

  const Options options_;
  const KeySharding sharding_;
  std::vector<Link> links_;
  const PushMessage* push_ = nullptr;  // fields shared by all shards; null unless pushing
  std::uint64_t revision_ = 0;         // the edit's revision; 0 unless editing
  std::uint64_t staleness_ = 0;
};

}  // namespace hora
