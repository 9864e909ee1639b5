// The connections to one peer on one plane, and the protocol that runs over them.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/unique_fd.h"
#include "hora/net/socket/close_on_fork.h"
#include "hora/net/transport/connector.h"
#include "hora/net/transport/context_table.h"
#include "hora/net/transport/fast_link_detector.h"
#include "hora/net/transport/frame_connection.h"
#include "hora/net/transport/message_receiver.h"
#include "hora/net/transport/message_sender.h"
#include "hora/net/transport/outboxes.h"
#include "hora/net/transport/replay_log.h"
#include "hora/net/transport/send_rate.h"
#include "hora/net/transport/stripe_budget.h"

namespace hora {

struct DialRequest {
  ConnectionKey key;
  DialKind kind = DialKind::kFirst;
  bool cancels = false;
};

// The state that all links of a transport share.
struct LinkResources {
  int rank = 0;
  UniqueFd epoll;    // of the established connections
  struct Settings {  // see TcpTransportOptions
    Duration heartbeat_timeout = Duration::max();
    StripingThresholds striping{};
    bool omits_zeros = true;
    std::size_t threads = 1;
  } settings;
  CloseOnForkSet close_on_fork{8192};
  ContextTable contexts{};
  Outboxes outboxes{};
  BlockPool blocks{};
  StripeBudget stripes{settings.striping.budget, settings.striping.half_life_bytes};
  std::function<void(int peer)> close_stripe{};  // calls CloseStripe of that peer's data link
  Duration round_trip{};                         // the longest of all connections, without queueing
  // These are for the transport's thread, which is woken if `needs_thread` is set.
  std::vector<DialRequest> dial_requests{};
  bool needs_thread = false;
};

// Owns a primary connection, which carries all announcements in order, and the stripes, which carry
// only chunks. Either end replaces the channel of a connection that ends or stalls. The transport's
// lock guards the link. No call waits for the peer.
//
// A connection advances by Prepare, TakeReady, FrameConnection::Transfer and Finish. The
// connections do that independently, and each may have another thread.
class PeerLink {
 public:
  // A connection that waits for a thread.
  struct Ready {
    PeerLink* link = nullptr;
    std::uint16_t stripe = 0;
  };

  // `interfaces` is the number of interfaces that both ends have.
  PeerLink(int peer, Plane plane, std::string address, std::size_t interfaces,
           LinkResources& resources);

  int peer() const { return peer_; }
  Plane plane() const { return plane_; }
  MessageSender& sender() { return sender_; }
  MessageReceiver& receiver() { return receiver_; }
  void Cancel(TransportContext& context, std::uint64_t operation);
  void CloseContext(TransportContext& context);

  bool is_unused() const { return !has_ended() && !is_connected() && !stripes_[0].is_dialing; }
  bool is_connected() const { return stripes_[0].connection != nullptr; }
  void Dial() { Dial(0); }
  void DialSentinel() { Dial(stripes_.size() - 1); }  // see TcpTransport::OpenSentinel
  // Returns whether the link cannot work without the result of this dial.
  bool NeedsDial(std::uint16_t stripe) const;
  void Redial(std::uint16_t stripe);  // repeats a dial that is needed and has timed out
  // Returns true if nothing waits for the primary connection. The dial ends unless it `continues`.
  bool IgnoreDialTimeout(bool continues);
  void HandleDialed(std::uint16_t stripe, Result<Channel> channel, bool is_detour);
  void HandleAccepted(std::uint16_t stripe, Channel channel, bool resumes);
  // Returns the last stripe to the budget at once, and closes it after its chunks have arrived.
  void CloseStripe();
  // Replaces stalled channels and detours, and sends overdue acknowledgments. Call periodically.
  void CheckConnections();
  bool loses_large_packets() const;
  bool is_faster_than_thread() const { return detector_.is_fast(); }
  std::uint64_t received_bytes() const { return totals_.read; }  // on the wire
  Duration round_trip() const { return round_trip_; }  // without queueing; zero if unknown

  void HandleEvents(std::uint16_t stripe, std::uint32_t epoll_events);
  // Stops the events of a connection while another thread is transferring on it.
  void MuteIfTransferring(std::uint16_t stripe);
  bool has_frames() const { return !frames_.empty() || sender_.has_announcements(); }
  // Hands pending output to the idle connections, and queues each that can transfer, once.
  void Prepare(std::deque<Ready>& queue);
  // Returns the connection whose entry has left the queue, or null if it can no longer transfer.
  FrameConnection* TakeReady(std::uint16_t stripe);
  // Returns whether the next transfer of a queued connection is probably worth another thread.
  bool IsBulk(std::uint16_t stripe) const;
  // Ends the transfers whose I/O is done, and processes their input.
  void Finish();
  // Reads what has already arrived on any connection, on the calling thread.
  void Drain();

  // A heartbeat period of zero means none.
  void Watch(TransportContext& context, Duration period);
  bool is_watched() const { return !watchers_.empty(); }
  Duration requested_period() const { return requested_period_; }
  // Sends a heartbeat if the peer has requested them, or if `probes` is set and a receive waits.
  void SendHeartbeat(bool probes);
  bool TakeHasReceived();
  // Returns whether a connection is broken, or has waited `duration` for an acknowledgment.
  bool IsUnacknowledgedFor(Duration duration) const;

  // Returns whether every message that needs no reply from the peer has been given to a connection.
  bool is_flushed() const { return !sender_.has_announcements() && sender_.backlog() == 0; }
  bool HasUndeliveredData() const;  // also counts what the kernel has yet to deliver
  void SayGoodbye();
  bool is_leaving() const { return is_leaving_; }
  bool has_heard_goodbye() const { return has_heard_goodbye_; }

  // Once this is an error, the owner must call End. It may first read what has already arrived.
  const Status& outcome() const { return outcome_; }
  void End(const Status& cause);
  bool has_ended() const { return has_ended_; }
  const std::string& address() const { return address_; }
  Status ShutDownError() const;

 private:
  struct Stripe {
    std::unique_ptr<FrameConnection> connection;
    std::uint32_t events = 0;               // registered with epoll
    TimePoint retry_at = TimePoint::max();  // when to try its preferred route again
    struct {
      SendRate rate;
      std::size_t chunk_limit = kChunkBytes;  // see LimitChunksByRate
      Channel::Totals counted;                // by CountBytes
    } traffic;                                // of the current channel
    Status break_cause;                       // why the connection has no channel
    struct {
      bool is_current = false;  // at the last CheckConnections
      int empty_channels = 0;   // successive ones that stalled before they carried much data
    } stalls;
    bool is_dialing = false;
    // The dialer may still abandon an accepted stripe, until it has sent a frame on it.
    bool is_confirmed = false;
    bool is_paused = false;  // its next chunk has overtaken the announcement
    bool has_said_goodbye = false;
    bool has_heard_goodbye = false;
    struct {  // see ContinueClosing
      bool has_begun = false;
      bool has_sent_close = false;
      bool has_heard_close = false;
      bool has_sent_drained = false;
      bool has_heard_drained = false;
      bool has_sent_released = false;
      bool has_heard_released = false;
    } closing;

    const Channel* channel() const { return connection ? connection->channel() : nullptr; }
    bool is_broken() const { return connection != nullptr && channel() == nullptr; }
    bool takes_chunks() const { return is_confirmed && !closing.has_begun; }
    // Returns whether the peer may still send data on the connection.
    bool is_open() const { return !has_heard_goodbye && !closing.has_heard_close; }
  };

  bool is_local() const { return resources_.outboxes.Contains(peer_); }
  ConnectionKey KeyOf(const Stripe& stripe) const;
  // Returns whether the connection counts against the StripeBudget.
  bool IsLimited(std::size_t index) const { return index > 0 && index + 1 < stripes_.size(); }
  // Returns whether the budget has room for a stripe. May close a stripe of another peer for that.
  bool MakeRoom();
  void Dial(std::size_t index);
  void DialStripes(std::size_t end);
  void StartDialing(Stripe& stripe, DialKind kind);
  void StopDialing(Stripe& stripe);
  void HandleDialError(Stripe& stripe, const Status& error);
  Admission Admit(std::size_t index, bool resumes);
  void Attach(Stripe& stripe, Channel channel, bool resumes);
  void Unwatch(Stripe& stripe);
  void Repair(Stripe& stripe, DialKind kind);
  void CheckPacketSize(Stripe& stripe, bool has_stalled);
  void BeginClosing(Stripe& stripe);
  void ContinueClosing(Stripe& stripe);
  Status HandleClosingFrame(Stripe& stripe, const TransportFrame& frame);
  void Disconnect(Stripe& stripe);
  void UpdateEvents(Stripe& stripe, std::uint32_t events);

  void CopyBorrowed(const TransportContext& context, std::optional<std::uint64_t> operation);
  void AppendFrames(FrameConnection& primary);
  void FillConnections();
  void AssignChunks();
  bool MayGainFromStripes();
  bool may_use_threads() const {
    return resources_.settings.threads > 1 && plane_ == Plane::kData && !is_local();
  }
  void UpdateDetector();
  std::size_t UsefulThreads() const;
  void AssignToStripes(bool is_primary_idle);
  void LimitChunksByRate(std::span<Stripe> carriers);
  Packing packing() const;
  bool AssignSharedChunk(FrameConnection& primary);

  void CountBytes(Stripe& stripe);
  void ReadFrames(Stripe& stripe);
  Status HandleFrame(Stripe& stripe, const TransportFrame& frame);
  Status HandleChunk(FrameConnection& connection, const TransportFrame& frame);
  void HandleBroken(Stripe& stripe, const Status& cause);
  void SetOutcome(Status outcome);

  const int peer_;
  const Plane plane_;
  const std::string address_;
  const std::size_t interfaces_;
  LinkResources& resources_;
  std::deque<TransportFrame> frames_;  // for the primary connection
  MessageSender sender_;
  MessageReceiver receiver_;

  std::vector<Stripe> stripes_;  // the primary connection is the first, and the sentinel the last
  std::vector<bool> is_queued_;  // by stripe
  std::vector<bool> is_unreachable_;  // by stripe: whether its first dial has failed
  std::size_t next_stripe_ = 1;       // the first that DialStripes has not tried in this round
  std::uint64_t next_round_ = 0;  // the value of totals_.written at which DialStripes starts again
  bool is_peer_full_ = false;     // the peer has refused the last stripe that this end dialed
  Channel::Totals totals_;        // of all channels
  FastLinkDetector detector_;
  std::size_t burst_bytes_ = 0;  // sent on the wire since the backlog was last empty
  std::size_t assigned_chunks_ = 0;
  Duration round_trip_{};
  int unprobed_chunks_ = 0;  // shared chunks since the last probe
  int pending_probes_ = 0;

  std::vector<TransportContext*> watchers_;
  Duration requested_period_{};

  bool is_leaving_ = false;
  bool has_heard_goodbye_ = false;
  bool has_ended_ = false;
  Status outcome_;
};

}  // namespace hora
