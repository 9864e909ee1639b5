// The links of a TcpTransport, and the rounds of I/O over them.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/thread_pool.h"
#include "hora/net/transport/peer_link.h"
#include "hora/net/transport/silence_detector.h"
#include "hora/net/transport/tcp_transport.h"

namespace hora {

// Owns the links, which it creates on first use, and the contexts. No call blocks. The transport's
// lock guards the table.
class LinkTable {
 public:
  LinkTable(const TcpTransportOptions& options, UniqueFd epoll);

  LinkResources& resources() { return resources_; }
  void SetAddresses(const std::vector<std::vector<SocketAddress>>& addresses_by_rank,
                    std::vector<std::string> hosts_by_rank);
  void EndStartup() { redials_ = !limits_.has_timeout(); }
  void UseThreads(std::shared_ptr<ThreadPool> pool) { pool_ = std::move(pool); }

  // These methods implement those of Endpoint.
  TransportContext& OpenContext(EndpointOptions options);
  std::unique_ptr<TransportContext> CloseContext(TransportContext& context);
  void Send(int peer, OutgoingMessage message);
  void Receive(TransportContext& context, int peer, const MessageTag& tag, PostedReceive receive);
  void Cancel(TransportContext& context, std::uint64_t operation);
  void Retire(TransportContext& context, std::uint64_t operation);
  void Watch(TransportContext& context, int peer);
  std::uint64_t WindowBytes() const;

  // See TcpTransport.
  std::vector<LinkTotals> Received() const;
  Duration RoundTripTo(int peer);
  void OpenSentinel(int peer) { Connect(peer, control_plane_).DialSentinel(); }

  void HandleConnections(Connector::Results results);
  void HandleEvents(const ConnectionKey& key, std::uint32_t epoll_events);
  // Returns whether Transfer has work that epoll will not report.
  bool has_work() const { return !active_.empty(); }
  // Moves a bounded amount of data, and returns whether there was any.
  bool Transfer();

  Duration HeartbeatPeriod() const;  // zero if no heartbeats are needed
  // Sends the heartbeats, replaces stalled connections, and warns about or fails silent peers.
  void Tick();

  void BeginClose() { is_closing_ = true; }
  bool is_closing() const { return is_closing_; }
  // Says goodbye to the peers whose messages have left. Returns true once all links have ended.
  bool AdvanceClose();
  bool HasUndeliveredData() const;
  void EndClose();

 private:
  struct Entry {
    std::unique_ptr<PeerLink> link;
    bool is_active = false;
    std::unique_ptr<SilenceDetector> silence;  // set together with `link`
  };
  struct PeerAddress {
    SocketAddress first;
    std::size_t interfaces = 0;
  };

  Status CheckPeer(int peer) const;
  Entry& EntryOf(int peer, Plane plane);
  PeerLink& LinkTo(int peer, Plane plane);
  PeerLink& Connect(int peer, Plane plane);
  PeerLink* SiblingOf(const PeerLink& link);  // the link to the same peer on the other plane
  void Activate(PeerLink& link);
  std::size_t TransferReady(int threads);
  void Settle(PeerLink& link);
  void Drain(PeerLink& link);
  void FailPeer(PeerLink& link, Status cause);
  bool HasResponded(PeerLink& link);
  void CheckSilence(PeerLink& link);
  std::string HostOf(int peer) const;

  const Plane control_plane_;
  const std::size_t interfaces_;
  const SilenceLimits limits_;
  LinkResources resources_;
  std::shared_ptr<ThreadPool> pool_;
  std::vector<PeerAddress> addresses_;
  std::vector<std::string> hosts_;  // by rank; may be empty
  std::vector<Entry> entries_;      // by peer and plane
  std::vector<PeerLink*> links_;    // those that exist
  std::vector<PeerLink*> active_;   // those that may be able to transfer
  std::vector<FrameConnection*> ready_;
  bool redials_ = false;  // a dial that times out starts again
  bool is_closing_ = false;
};

}  // namespace hora
