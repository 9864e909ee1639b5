// Messages between two ranks: which receive gets which, and how their bytes move.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string_view>
#include <vector>

#include "hora/base/status.h"
#include "hora/collectives/p2p/message_stream.h"
#include "hora/tensor/rank_map.h"

namespace hora {

// Owns a stream to each of the other ranks. The n-th message of a tag from one rank meets the n-th
// receive of that tag. A message that comes before its receive waits in the stream or, where a
// later one is waited for, in memory of the mailbox. Any thread; nothing blocks.
class Mailbox {
 public:
  static constexpr int kAnyRank = -1;
  // Called once, with the other rank. It must not call the mailbox.
  using Done = std::function<void(Status status, int peer)>;

  Mailbox(int rank, int size, RankMap names);

  // Once for each of the others; before that, what concerns it waits.
  void Connect(int peer, std::unique_ptr<MessageStream> stream);
  bool is_connected(int peer) const { return At(peer).is_connected.load(); }

  // The memory stays valid until `done`. Both move what can be moved now.
  void Send(int to, std::int32_t tag, std::span<const std::byte> bytes, Done done);
  void Receive(int from, std::int32_t tag, std::span<std::byte> into, Done done);

  // Not OK: what a stream has brought makes no sense, and the group is lost.
  Status Progress();
  // Whether Progress would do something. Cheap: polled by waiters.
  bool NeedsAttention() const;
  void Arm() const;  // the streams, before a sleep

  std::size_t pending() const { return pending_.load(); }
  std::size_t unsent() const { return unsent_.load(); }

  // Somebody has left: from now on, so has every rank whose stream ends.
  void BeginShutdown();
  // Nothing more comes from that rank but what its stream holds, if there is one.
  void MarkPeerLeft(int peer);
  // Ends what is open, and all that comes later, with `cause`; tells the others.
  void Close(const Status& cause);

 private:
  struct Header {
    std::uint64_t bytes;
    std::int32_t tag;
    std::uint32_t unused;
  };
  struct Outgoing {
    Header header;
    std::span<const std::byte> bytes;
    std::uint64_t moved;  // of both
    Done done;
  };
  struct Awaited {
    int from;
    std::int32_t tag;
    std::span<std::byte> into;
    Done done;
  };
  // One that nobody had asked for when it came.
  struct Kept {
    Header header;
    std::uint64_t number;  // of all that were kept
    std::vector<std::byte> bytes;
  };
  // The message that comes in, once its header is complete: for `taker`, or the last of Peer::kept.
  struct Incoming {
    Header header{};
    std::size_t header_bytes = 0;
    std::uint64_t arrived = 0;
    std::optional<Awaited> taker;
    bool is_kept = false;

    bool has_header() const { return header_bytes == sizeof(Header); }
    bool waits_in_stream() const { return has_header() && !taker && !is_kept; }
  };
  struct Peer {
    std::unique_ptr<MessageStream> stream;
    std::deque<Outgoing> outgoing;
    Incoming incoming;
    std::deque<Kept> kept;
    bool has_left = false;
    bool is_gone = false;  // its stream has ended
    // What other threads see of it:
    std::atomic<bool> is_connected{false};
    std::atomic<bool> sends{false};
    std::atomic<bool> receives{false};
  };

  Peer& At(int peer) { return peers_[static_cast<std::size_t>(peer)]; }
  const Peer& At(int peer) const { return peers_[static_cast<std::size_t>(peer)]; }
  bool IsAwaited(int peer) const;

  // All of these with the mutex held.
  Status Move(int peer);
  Status MoveOut(int peer);
  Result<bool> MoveIn(int peer);  // whether there may be more to read, as for the next one
  Result<bool> MovePayload(int peer);
  bool FindTaker(int peer);
  bool TakeKept(Awaited& awaited);
  void Deliver(const Awaited& taker, const Header& header, int peer);
  void EndSends(int peer);
  void EndReceives(int peer);
  Status HasLeft(std::string_view what, std::int32_t tag, int peer) const;
  void Complete(const Done& done, Status status, int peer, std::atomic<std::size_t>* also = nullptr);
  void Refresh(int peer);

  const int rank_;
  const RankMap names_;
  mutable std::mutex mutex_;  // of all that is not atomic
  std::vector<Peer> peers_;
  std::deque<Awaited> awaited_;  // in the order of the calls
  std::uint64_t kept_ = 0;
  bool is_parting_ = false;
  Status closed_;
  std::atomic<std::size_t> pending_{0};
  std::atomic<std::size_t> unsent_{0};
};

}  // namespace hora
