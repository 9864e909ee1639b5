// The shards and the state of one group of workers on a parameter server.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <unordered_map>
#include <vector>

#include "hora/parameter_server/message.h"
#include "hora/parameter_server/shard.h"

namespace hora {

// Has no clock and does no I/O. Not thread-safe.
class WorkerGroup {
 public:
  using Key = std::uint64_t;
  struct Reply {
    Key key = 0;
    Shard::Waiting to;
  };

  // `config.worker` is ignored.
  explicit WorkerGroup(const JoinMessage& config);

  // Describes how the settings of `joining` differ from the group's; nullopt if they match.
  std::optional<std::string> DescribeMismatch(const JoinMessage& joining) const;

  // AddPush and Release return the replies that can now be sent. AddPush requires an existing shard
  // and returns kMismatch if the length of the push differs from the shard's.
  Result<std::vector<Reply>> AddPush(std::uint32_t worker, const PushMessage& push);
  // Stops waiting for `worker` until it pushes again or Await is called.
  std::vector<Reply> Release(std::uint32_t worker);
  void Await(std::uint32_t worker) { workers_.is_awaited[worker] = true; }
  // Requires an existing shard. Returns kMismatch if the edit and the shard differ in length.
  Status Edit(std::uint32_t worker, const EditMessage& edit);
  // Drops the pending replies to a worker that disconnected or reconnected; it resends its pushes.
  void CancelWaits(std::uint32_t worker);

  bool Has(Key key) const { return shards_.contains(key); }
  void Seed(const ShardMessage& shard);  // ignored if the shard exists
  // Both methods require an existing shard. EncodeReply encodes the values and records that the
  // worker has received them; EncodeState also encodes the moments.
  Frame EncodeReply(const Reply& reply);
  Frame EncodeState(Key key) const;

  std::vector<Key> keys() const;
  Frame Save(Key key) const;
  void Restore(const SavedMessage& saved);

  // Returns the workers that delay the reply to a push of `step`. Requires an existing shard.
  std::vector<std::uint32_t> Behind(Key key, std::uint64_t step) const {
    return shards_.at(key).Behind(workers_, step);
  }

 private:
  void CollectReplies(Key key, Shard& shard, std::vector<Reply>& replies);

  JoinMessage config_;
  WorkerSet workers_;
  std::unordered_map<Key, Shard> shards_;
};

}  // namespace hora
