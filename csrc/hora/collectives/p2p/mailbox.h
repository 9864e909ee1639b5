// Point-to-point messaging: matches sends with receives and transfers their payloads.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <list>
#include <memory>
#include <optional>
#include <span>
#include <string_view>
#include <vector>

#include "hora/base/mutex.h"
#include "hora/base/operation_times.h"
#include "hora/base/status.h"
#include "hora/collectives/p2p/message_stream.h"
#include "hora/tensor/rank_map.h"

namespace hora {

// Owns one stream per peer. The n-th message with a given tag from a rank matches the n-th receive
// for that tag. A message that arrives before its receive stays in the stream, or is buffered if a
// posted receive needs a later message. A sender may be kCreditBytes ahead of the receives. Beyond
// that it only offers a message, and sends the payload once a receive has matched the offer.
// A message to the own rank is copied at once, to its receive or to a buffer. Thread-safe and
// non-blocking.
class Mailbox {
 public:
  static constexpr int kAnyRank = -1;
  static constexpr std::uint64_t kCreditBytes = 32u << 20;
  // Completion callback, called once with the peer's rank. Must not call the mailbox.
  using Done = std::function<void(Status status, int peer)>;

  // The messages that a receive accepts. Any other size fails the receive with kMismatch.
  enum class Fit : std::uint8_t {
    kExact,
    kPrefix,  // also a shorter message, which leaves the rest of the buffer unchanged
  };

  // `group_status` may be empty. If the group has failed, its status explains why a peer has left.
  Mailbox(int rank, int size, RankMap global_ranks, std::function<Status()> group_status = {});

  // Call once per peer. Operations with a peer are queued until that peer is connected.
  void Connect(int peer, std::unique_ptr<MessageStream> stream);
  bool is_connected(int peer) const { return At(peer).is_connected.load(); }

  // The buffer must stay valid until `done` is called. Both methods start the transfer at once.
  // The same holds for `times`, if given, which is agreed once the peer is seen to take part.
  void Send(int to, std::int32_t tag, std::span<const std::byte> bytes, Done done,
            OperationTimes* times = nullptr);
  void Receive(int from, std::int32_t tag, std::span<std::byte> into, Done done,
               Fit fit = Fit::kExact, OperationTimes* times = nullptr);

  // These two methods identify a transfer by its `times`.
  //
  // Fails a receive with `cause`, unless a message has matched it. Later receives then match as if
  // it had never been posted. Returns whether it has canceled the receive.
  bool CancelReceive(const OperationTimes& times, const Status& cause);
  // Lets a pending send continue from a copy, so that the caller may free its buffer.
  void DetachSend(int to, const OperationTimes& times);

  // Fails the posted receives that could match a message with `tag` from `from` (or kAnyRank), so
  // that a later receive gets that message. If the message has begun to arrive, calls Disconnect.
  void CancelReceives(int from, std::int32_t tag, const Status& cause);
  // Closes the stream of `peer` and fails the pending and future transfers that need that stream.
  // This is the only way to cancel a send, because a part of its message may have been written.
  void Disconnect(int peer, const Status& cause);

  // Transfers pending data. A non-OK status means that a stream is corrupt, which is fatal.
  Status Progress();
  // Returns whether Progress has work to do. Cheap enough for waiters to poll.
  bool NeedsAttention() const;

  // Calls `visit` for each pending transfer that has times. `visit` must not call the mailbox.
  using Visit =
      std::function<void(bool is_send, int peer, std::int32_t tag, const OperationTimes& times)>;
  void ForEachPending(const Visit& visit) const;

  std::size_t pending() const { return pending_.load(); }
  std::size_t unsent() const { return unsent_.load(); }

  // Called once any rank has left. From then on, a closed stream means that its peer has left.
  void BeginShutdown();
  // Records that `peer` has ended without closing its stream. Messages that have arrived can still
  // be received; all other transfers with the peer fail with `cause`. The first cause is kept.
  void FailPeer(int peer, const Status& cause);
  // Fails all pending and future operations with `cause` and closes the streams.
  void Close(const Status& cause);

 private:
  enum class Kind : std::uint32_t {
    kMessage,  // the payload follows
    kOffer,    // the offers of a stream are numbered from 0
    kAccept,   // a receive has matched the offer whose number is `bytes`
    kPayload,  // of the oldest accepted offer
    kCredit,   // returns `bytes` of credit
  };
  struct Header {
    std::uint64_t bytes;
    std::int32_t tag;
    Kind kind;

    bool is_control() const { return kind == Kind::kAccept || kind == Kind::kCredit; }
    std::uint64_t credit() const { return bytes + 128; }  // includes the bookkeeping
  };
  struct Outgoing {
    Header header;
    std::span<const std::byte> bytes;
    std::uint64_t written = 0;  // bytes of header and payload written so far
    Done done;                  // empty for a control header
    OperationTimes* times = nullptr;
    bool was_blocked = false;  // the stream was full
    std::uint64_t offer = 0;
    std::vector<std::byte> copy = {};  // see DetachSend
  };
  struct PostedReceive {
    int from;
    std::int32_t tag;
    std::span<std::byte> into;
    Fit fit;
    Done done;
    OperationTimes* times;

    bool Accepts(const Header& header) const {
      return fit == Fit::kExact ? header.bytes == into.size() : header.bytes <= into.size();
    }
  };
  // A message that was read before a matching receive was posted.
  struct UnexpectedMessage {
    Header header;
    std::uint64_t sequence;  // arrival order across all peers
    std::vector<std::byte> bytes;
    std::uint64_t offer = 0;
  };
  // The message being read. Its payload goes to `receive` or, if buffered, to unexpected.back().
  struct Incoming {
    Header header{};
    std::size_t header_bytes = 0;
    std::uint64_t arrived = 0;
    std::optional<PostedReceive> receive;
    bool is_buffered = false;

    bool has_header() const { return header_bytes == sizeof(Header); }
    bool waits_in_stream() const { return has_header() && !receive && !is_buffered; }
  };
  struct FlowControl {
    std::list<Outgoing> offered;
    std::list<PostedReceive> accepted;  // in the order of their payloads
    std::uint64_t sent_offers = 0;
    std::uint64_t received_offers = 0;
    std::uint64_t used_credit = 0;  // of this rank
    std::uint64_t free_credit = 0;  // of the peer; not returned yet
  };
  // Uses lists because an empty deque allocates memory, and most peers exchange no messages.
  struct Peer {
    std::unique_ptr<MessageStream> stream;
    std::list<Outgoing> outgoing;
    FlowControl flow;
    Incoming incoming;
    std::list<UnexpectedMessage> unexpected;
    bool has_left = false;
    bool is_closed = false;   // the peer's stream has closed
    Status disconnect_cause;  // not OK after Disconnect
    Status failure;           // not OK after FailPeer, or if the connection is lost
    // Readable without the mutex:
    std::atomic<bool> is_connected{false};
    std::atomic<bool> sends{false};
    std::atomic<bool> receives{false};
  };

  Peer& At(int peer) { return peers_[static_cast<std::size_t>(peer)]; }
  const Peer& At(int peer) const { return peers_[static_cast<std::size_t>(peer)]; }
  // Returns whether a transfer waits for something in the stream.
  bool NeedsInput(int peer) const HORA_REQUIRES(mutex_);

  // ReadIncoming and ReadPayload return whether to keep reading.
  void SendToSelf(std::int32_t tag, std::span<const std::byte> bytes) HORA_REQUIRES(mutex_);
  Status ProgressPeer(int peer) HORA_REQUIRES(mutex_);
  Status WriteOutgoing(int peer) HORA_REQUIRES(mutex_);
  Result<bool> WriteFirst(Peer& peer, std::uint64_t& turn_bytes) HORA_REQUIRES(mutex_);
  void SendControl(int peer, Kind kind, std::uint64_t value) HORA_REQUIRES(mutex_);
  void ReturnCredit(int peer, const Header& header) HORA_REQUIRES(mutex_);
  Result<bool> ReadIncoming(int peer) HORA_REQUIRES(mutex_);
  Status HandleHeader(int peer) HORA_REQUIRES(mutex_);
  Result<bool> ReadPayload(int peer) HORA_REQUIRES(mutex_);
  std::optional<PostedReceive> TakePostedReceive(int peer, std::int32_t tag) HORA_REQUIRES(mutex_);
  bool MatchPostedReceive(int peer) HORA_REQUIRES(mutex_);
  bool MatchUnexpected(PostedReceive& posted) HORA_REQUIRES(mutex_);
  void Deliver(const PostedReceive& receive, const Header& header, int peer) HORA_REQUIRES(mutex_);
  void DisconnectLocked(int peer, const Status& cause) HORA_REQUIRES(mutex_);
  void FailSends(int peer) HORA_REQUIRES(mutex_);
  void FailReceives(int peer) HORA_REQUIRES(mutex_);
  Status PeerLeftError(std::string_view action, std::int32_t tag, int peer) const
      HORA_REQUIRES(mutex_);
  void Complete(const Done& done, Status status, int peer,
                std::atomic<std::size_t>* extra_counter = nullptr) HORA_REQUIRES(mutex_);
  void UpdatePollFlags(int peer) HORA_REQUIRES(mutex_);
  void UpdatePollFlagsOf(int from) HORA_REQUIRES(mutex_);  // `from` may be kAnyRank

  const int rank_;
  const RankMap global_ranks_;
  const std::function<Status()> group_status_;
  mutable Mutex mutex_;
  std::vector<Peer> peers_;  // the non-atomic members of Peer are guarded by mutex_
  std::deque<PostedReceive> posted_ HORA_GUARDED_BY(mutex_);  // in posting order
  std::uint64_t next_sequence_ HORA_GUARDED_BY(mutex_) = 0;
  bool is_shutting_down_ HORA_GUARDED_BY(mutex_) = false;
  Status closed_ HORA_GUARDED_BY(mutex_);
  std::atomic<std::size_t> pending_{0};
  std::atomic<std::size_t> unsent_{0};
};

}  // namespace hora
