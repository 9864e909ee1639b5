// The messages between a worker and a parameter server. A message is encoded as the index of its
// type in ServerMessage, followed by its little-endian fields in the order of ForEachField. Every
// field starts at a multiple of 4 bytes, so that floats can be read in place.
//
// Snapshots store this encoding, so it cannot be replaced by FlatBuffers as in other messages.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string_view>
#include <variant>
#include <vector>

#include "hora/base/result.h"
#include "hora/net/frame_stream.h"
#include "hora/parameter_server/update_rule.h"
#include "hora/tensor/compression.h"

namespace hora {

// Parameters are sent, and distributed over the servers, in shards of at most this many elements.
inline constexpr std::size_t kMaxShardElements = 64u << 10;
inline constexpr std::size_t kMaxWorkers = 64u << 10;
inline constexpr std::size_t kMaxServerMessageBytes =
    (3 * kMaxShardElements * sizeof(float)) + (kMaxWorkers * sizeof(std::uint64_t)) + 256;

// The upper half of a group's ID, or 0 for none. A training run keeps its lineage when it forms a
// new group, and the new group supersedes the earlier groups of that lineage.
constexpr std::uint64_t LineageOf(std::uint64_t group) { return group >> 32; }

// A worker's first message: its index, and the settings that all workers of the group must share.
struct JoinMessage {
  std::uint64_t group = 0;
  std::uint32_t worker = 0;
  std::uint32_t workers = 0;
  std::uint32_t staleness = 0;
  std::uint32_t damps = 1;       // nonzero: stale pushes are scaled down
  std::uint32_t timeout_ms = 0;  // how long to wait for the other workers' pushes

  static void ForEachField(auto& self, auto&& visit) {
    visit(self.group, self.worker, self.workers, self.staleness, self.damps, self.timeout_ms);
  }
};

// A gradient or delta for one shard. The server replies with a ShardMessage once the worker is
// within the staleness bound, or at once with a MissingMessage if it lacks the shard.
struct PushMessage {
  std::uint64_t key = 0;
  std::uint64_t step = 0;
  double weight = 1;
  UpdateRule rule;
  std::span<const float> data;  // empty for zeros, or if `encoded` is set
  std::uint32_t codec = 0;      // a Codec
  float share = 0;              // kTopK: the fraction of elements that is sent
  std::string_view encoded;     // see encoded_tensor.h

  Compression compression() const { return {.codec = static_cast<Codec>(codec), .share = share}; }

  static void ForEachField(auto& self, auto&& visit) {
    visit(self.key, self.step, self.weight, self.rule.kind, self.rule.lr, self.rule.weight_decay,
          self.rule.beta1, self.rule.beta2, self.rule.epsilon, self.data, self.codec, self.share,
          self.encoded);
  }
};

// The current state of a shard: the reply to a read, or (without moments) to a push. A worker also
// sends this message to seed (initialize) a missing shard; the server keeps the first seed.
struct ShardMessage {
  std::uint64_t key = 0;
  std::uint64_t updates = 0;
  std::uint64_t slowest = 0;  // in a reply: the slowest worker's clock (see Shard)
  std::uint32_t moments = 0;
  std::span<const float> data;  // the values, then each of the moments

  static void ForEachField(auto& self, auto&& visit) {
    visit(self.key, self.updates, self.slowest, self.moments, self.data);
  }
};

// Requests a shard. The reply is a ShardMessage with moments, or a MissingMessage.
struct ReadMessage {
  std::uint64_t key = 0;

  static void ForEachField(auto& self, auto&& visit) { visit(self.key); }
};

// Lets the other workers proceed without the sender until it pushes or resumes. Has no reply.
struct PauseMessage {
  static void ForEachField(auto&, auto&&) {}
};

// The server does not have the shard, so the worker must seed it.
struct MissingMessage {
  std::uint64_t key = 0;

  static void ForEachField(auto& self, auto&& visit) { visit(self.key); }
};

// Sent instead of a reply. The server then closes the connection.
struct ErrorMessage {
  std::uint32_t code = 0;
  std::string_view text;

  static void ForEachField(auto& self, auto&& visit) { visit(self.code, self.text); }
};

// A shard in a snapshot file. Never sent over the network.
struct SavedMessage {
  JoinMessage group;  // `worker` is unused
  std::uint64_t updated = 0;
  std::vector<std::uint64_t> clocks;
  ShardMessage shard;

  static void ForEachField(auto& self, auto&& visit) {
    JoinMessage::ForEachField(self.group, visit);
    visit(self.updated, self.clocks);
    ShardMessage::ForEachField(self.shard, visit);
  }
};

// Ends a pause: the other workers wait for the sender again. Has no reply.
struct ResumeMessage {
  static void ForEachField(auto&, auto&&) {}
};

// A change that the training script made to a shard; see Shard::Edit. The reply is a ShardMessage
// without moments, or a MissingMessage.
struct EditMessage {
  std::uint64_t key = 0;
  std::uint64_t revision = 0;
  std::span<const float> before;
  std::span<const float> after;

  static void ForEachField(auto& self, auto&& visit) {
    visit(self.key, self.revision, self.before, self.after);
  }
};

// The order is part of the wire format: append, never reorder.
using ServerMessage =
    std::variant<JoinMessage, PushMessage, ShardMessage, ReadMessage, PauseMessage, MissingMessage,
                 ErrorMessage, SavedMessage, ResumeMessage, EditMessage>;

Frame EncodeServerMessage(const ServerMessage& message);
// Spans and strings in the result point into `frame`, which must be aligned for floats. Returns
// kInternal if the message is malformed.
Result<ServerMessage> DecodeServerMessage(std::span<const std::byte> frame);

}  // namespace hora
