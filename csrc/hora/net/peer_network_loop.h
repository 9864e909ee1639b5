// The thread of a peer network, and what it shares with those who call.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "hora/net/accepted_channels.h"
#include "hora/net/acceptor.h"
#include "hora/net/fd_watcher.h"
#include "hora/net/network_thread.h"
#include "hora/net/peer_network.h"

namespace hora {

// What a listener says first on a new channel.
enum class AcceptReply : std::uint8_t {
  kWelcome = 'W',
  kOtherGeneration = 'G',  // mostly: it has not heard of this one yet
  kNoRoom = 'F',
  kUnknownPurpose = 'P',
};

class PeerNetwork::Loop {
 public:
  Loop(PeerNetworkOptions options, std::unique_ptr<Acceptor> acceptor,
       std::unique_ptr<FdWatcher> watcher);
  ~Loop();

  Status Start();
  int rank() const { return options_.rank; }
  const SocketAddress& address() const { return acceptor_->address(); }
  FdWatcher& watcher() { return *watcher_; }

  void Begin(std::uint64_t generation, std::vector<SocketAddress> addresses);
  Result<Channel> Connect(int peer, const ChannelId& channel_id, TimePoint deadline);
  void SetAbortCheck(std::function<Status()> lost) { lost_ = std::move(lost); }
  void Tick(Duration period, std::function<void()> tick);
  void CloseInForkedChild() noexcept;

 private:
  struct Group {
    std::uint64_t generation = 0;  // 0: not begun
    std::vector<SocketAddress> addresses;
  };

  // On the thread.
  void Run();
  TimePoint TickIfDue();
  void Welcome(AcceptedConnection accepted);
  void ReceiveNewcomers();
  AcceptReply Judge(const AcceptedConnection& accepted, const Group& group);

  // In the caller's.
  Result<Channel> AwaitArrival(int peer, const ChannelId& channel_id, TimePoint deadline);
  Result<Channel> DialPeer(int peer, const ChannelId& channel_id, const Group& group,
                           TimePoint deadline);
  // nullopt: not now, for a reason that may pass.
  Result<std::optional<Channel>> TryToDial(int peer, const ChannelId& channel_id, const Group& group,
                                           TimePoint deadline, std::string& why_not);
  Status Lost() const { return lost_ == nullptr ? Status::Ok() : lost_(); }
  SecurityMode SecurityModeFor(const ChannelId& channel_id) const;
  Status About(int peer, const ChannelId& channel_id, const Group& group, const Status& cause) const;
  std::shared_ptr<const Group> group();

  const PeerNetworkOptions options_;
  std::unique_ptr<Acceptor> acceptor_;  // the thread's
  std::unique_ptr<FdWatcher> watcher_;
  AcceptedChannels accepted_;
  std::function<Status()> lost_;  // the caller's

  std::mutex mutex_;  // of what follows
  std::shared_ptr<const Group> group_ = std::make_shared<const Group>();
  Duration tick_period_{};
  std::mutex tick_mutex_;       // held during a tick; taken before mutex_
  std::function<void()> tick_;  // changed with both, called with tick_mutex_
  TimePoint next_tick_ = TimePoint::max();
  std::string turned_away_;

  NetworkThread thread_;  // last: it uses all of the others
};

}  // namespace hora
