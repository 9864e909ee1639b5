// What a worker and a parameter server tell each other: numbers of fixed sizes, little-endian, in
// the order of `ForEachField`, after one that tells the message.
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

// Parameters travel, and are spread over servers, in pieces of at most so many numbers.
inline constexpr std::size_t kMaxShardElements = 64u << 10;
inline constexpr std::size_t kMaxWorkers = 64u << 10;
inline constexpr std::size_t kMaxServerMessageBytes =
    (3 * kMaxShardElements * sizeof(float)) + (kMaxWorkers * sizeof(std::uint64_t)) + 256;

// A worker's first message: who it is, and what all workers of its group agree on.
struct JoinMessage {
  std::uint64_t group = 0;
  std::uint32_t worker = 0;
  std::uint32_t workers = 0;
  std::uint32_t staleness = 0;
  std::uint32_t damps = 1;
  std::uint32_t timeout_ms = 0;  // for the others' pushes

  static void ForEachField(auto& self, auto&& visit) {
    visit(self.group, self.worker, self.workers, self.staleness, self.damps, self.timeout_ms);
  }
};

// What it has learnt of a piece. Answered by the piece, later, or at once by MissingMessage.
struct PushMessage {
  std::uint64_t key = 0;
  std::uint64_t step = 0;
  double weight = 1;
  UpdateRule rule;
  std::span<const float> data;  // none: zeros, or what is coded
  std::uint32_t codec = 0;         // a Codec
  float share = 0;                 // of kTopK
  std::string_view encoded;          // see coded_vector.h

  Compression compression() const { return {.codec = static_cast<Codec>(codec), .share = share}; }

  static void ForEachField(auto& self, auto&& visit) {
    visit(self.key, self.step, self.weight, self.rule.kind, self.rule.lr, self.rule.weight_decay,
          self.rule.beta1, self.rule.beta2, self.rule.epsilon, self.data, self.codec,
          self.share, self.encoded);
  }
};

// A piece as it is now: asked for, or as the answer to a push, without its moments; or offered to
// the server, which takes the first.
struct ShardMessage {
  std::uint64_t key = 0;
  std::uint64_t updates = 0;
  std::uint64_t slowest = 0;  // of the server: what is in it of every worker, in steps
  std::uint32_t moments = 0;
  std::span<const float> data;  // the values, then each of the moments

  static void ForEachField(auto& self, auto&& visit) {
    visit(self.key, self.updates, self.slowest, self.moments, self.data);
  }
};

// Answered by the piece with its moments, or by MissingMessage.
struct ReadMessage {
  std::uint64_t key = 0;

  static void ForEachField(auto& self, auto&& visit) { visit(self.key); }
};

// Nobody needs to wait for this worker until it pushes again. Not answered.
struct PauseMessage {
  static void ForEachField(auto&, auto&&) {}
};

// The server does not have the piece: it takes an offer.
struct MissingMessage {
  std::uint64_t key = 0;

  static void ForEachField(auto& self, auto&& visit) { visit(self.key); }
};

// Instead of an answer; the server then hangs up.
struct ErrorMessage {
  std::uint32_t code = 0;
  std::string_view text;

  static void ForEachField(auto& self, auto&& visit) { visit(self.code, self.text); }
};

// A piece in a snapshot; no worker and no server sends one.
struct SavedMessage {
  JoinMessage group;  // of no worker
  std::uint64_t updated = 0;
  std::vector<std::uint64_t> clocks;
  ShardMessage shard;

  static void ForEachField(auto& self, auto&& visit) {
    JoinMessage::ForEachField(self.group, visit);
    visit(self.updated, self.clocks);
    ShardMessage::ForEachField(self.shard, visit);
  }
};

// The order is part of the wire format: append, never reorder.
using ServerMessage = std::variant<JoinMessage, PushMessage, ShardMessage, ReadMessage, PauseMessage,
                                   MissingMessage, ErrorMessage, SavedMessage>;

Frame EncodeServerMessage(const ServerMessage& message);
// Spans and texts point into `frame`, which is aligned for floats. kInternal says what is wrong.
Result<ServerMessage> DecodeServerMessage(std::span<const std::byte> frame);

}  // namespace hora
