// The shared memory through which chunks pass between the ranks of one host.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <utility>

#include "hora/net/transport/frame.h"
#include "hora/net/transport/tcp_transport.h"

namespace hora {

// An outbox is a page of flags followed by kOutboxSlots slots of one chunk each. Its rank fills a
// free slot and marks it; the receiving rank copies the chunk and frees the slot. Not thread-safe.
class Outboxes {
 public:
  Outboxes() = default;
  explicit Outboxes(SharedOutboxes memory) : memory_(std::move(memory)) {}

  bool Contains(int rank) const {
    return rank >= memory_.first_rank &&
           static_cast<std::size_t>(rank - memory_.first_rank) < memory_.by_local_rank.size();
  }

  // Prefers low slots, which are the most likely to be in the cache.
  std::optional<std::uint16_t> FindFreeSlot(int rank) const {
    for (std::uint16_t slot = 0; slot < kOutboxSlots; ++slot) {
      if (!IsFull(rank, slot)) return slot;
    }
    return std::nullopt;
  }
  bool IsFull(int rank, std::size_t slot) const { return Flag(rank, slot).load() != 0; }
  void SetFull(int rank, std::size_t slot, bool is_full) const { Flag(rank, slot).store(is_full); }
  std::span<std::byte> Slot(int rank, std::size_t slot) const {
    return Of(rank).subspan(kFlagPageBytes + slot * kChunkBytes, kChunkBytes);
  }

 private:
  static constexpr std::size_t kFlagPageBytes = 4096;
  static constexpr std::size_t kFlagStride = kFlagPageBytes / kOutboxSlots;
  static_assert(TcpTransport::kOutboxBytes == kFlagPageBytes + kOutboxSlots * kChunkBytes);

  std::span<std::byte> Of(int rank) const {
    return memory_.by_local_rank[static_cast<std::size_t>(rank - memory_.first_rank)];
  }
  std::atomic<std::uint32_t>& Flag(int rank, std::size_t slot) const {
    return *reinterpret_cast<std::atomic<std::uint32_t>*>(&Of(rank)[slot * kFlagStride]);
  }

  SharedOutboxes memory_;
};

}  // namespace hora
