// The pieces that some workers share, and who of them takes part.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <unordered_map>
#include <vector>

#include "hora/parameter_server/message.h"
#include "hora/parameter_server/shard.h"

namespace hora {

// Pure: no clock, no sockets. One thread.
class WorkerGroup {
 public:
  using Key = std::uint64_t;
  struct Answer {
    Key key = 0;
    Shard::Waiting to;
  };

  // What they agree on; `config.worker` means nothing.
  explicit WorkerGroup(const JoinMessage& config);

  // Why this worker does not belong here; nullopt: it does.
  std::optional<std::string> Misfit(const JoinMessage& joining) const;

  // Each of these says who gets a piece now. A push is of a known piece; kMismatch: of another
  // length.
  Result<std::vector<Answer>> Take(std::uint32_t worker, const PushMessage& push);
  std::vector<Answer> Release(std::uint32_t worker);  // nobody waits for it until it pushes again
  // It has left, or come anew: what it waited for it will ask again.
  void Forget(std::uint32_t worker);

  bool Has(Key key) const { return shards_.contains(key); }
  void Offer(const ShardMessage& shard);  // the first one counts
  // Of a known piece, for a worker that then has it, or with its moments for somebody who reads.
  Frame Tell(const Answer& answer);
  Frame Read(Key key) const;

  std::vector<Key> keys() const;
  Frame Save(Key key) const;
  void Restore(const SavedMessage& saved);

  // Whom somebody who has pushed this step of a known piece waits for.
  std::vector<std::uint32_t> Behind(Key key, std::uint64_t step) const {
    return shards_.at(key).Behind(workers_, step);
  }

 private:
  void Settle(Key key, Shard& shard, std::vector<Answer>& answers);

  JoinMessage config_;
  WorkerSet workers_;
  std::unordered_map<Key, Shard> shards_;
};

}  // namespace hora
