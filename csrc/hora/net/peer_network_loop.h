// The network thread of a PeerNetwork, and the state that it shares with callers.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "hora/base/thread_annotations.h"
#include "hora/net/accepted_channels.h"
#include "hora/net/acceptor.h"
#include "hora/net/fd_watcher.h"
#include "hora/net/network_thread.h"
#include "hora/net/peer_network.h"

namespace hora {

// The first byte that the listener sends on a new channel.
enum class AcceptReply : std::uint8_t {
  kAccepted = 'W',
  kOtherGeneration = 'G',  // usually the listener has not called Begin yet
  kAtCapacity = 'F',
  kInvalidChannel = 'P',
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
  void SetAbortCheck(std::function<Status()> check) { abort_check_ = std::move(check); }
  void Tick(Duration period, std::function<void()> tick);
  void CloseInForkedChild() noexcept;

 private:
  struct Group {
    std::uint64_t generation = 0;  // 0 until Begin
    std::vector<SocketAddress> addresses;
  };

  // Run on the network thread.
  void Run();
  TimePoint TickIfDue();
  void Register(AcceptedConnection accepted);
  void PollAcceptor();
  AcceptReply CheckAdmission(const AcceptedConnection& accepted, const Group& group);

  // Run on the caller's thread. Errors of DialPeer and TryToDial start with the peer's address.
  Result<Channel> AwaitAccepted(int peer, const ChannelId& channel_id, TimePoint deadline);
  Result<Channel> DialPeer(int peer, const ChannelId& channel_id, const Group& group,
                           TimePoint deadline);
  // Returns nullopt and sets `last_error` if the attempt should be retried.
  Result<std::optional<Channel>> TryToDial(int peer, const ChannelId& channel_id,
                                           const Group& group, TimePoint deadline,
                                           std::string& last_error);
  Status CheckAborted() const { return abort_check_ == nullptr ? Status::Ok() : abort_check_(); }
  SecurityMode SecurityModeFor(const ChannelId& channel_id) const;
  std::shared_ptr<const Group> group();

  const PeerNetworkOptions options_;
  std::unique_ptr<Acceptor> acceptor_;  // network thread only
  std::unique_ptr<FdWatcher> watcher_;
  AcceptedChannels accepted_;
  std::function<Status()> abort_check_;  // caller's thread only

  std::mutex tick_mutex_;  // held during a tick; acquired before mutex_
  std::function<void()> tick_ HORA_GUARDED_BY(tick_mutex_);

  std::mutex mutex_;
  std::shared_ptr<const Group> group_ HORA_GUARDED_BY(mutex_) = std::make_shared<const Group>();
  Duration tick_period_ HORA_GUARDED_BY(mutex_) = Duration::zero();
  TimePoint next_tick_ HORA_GUARDED_BY(mutex_) = TimePoint::max();
  std::string rejection_summary_ HORA_GUARDED_BY(mutex_);

  NetworkThread thread_;  // declared last because it uses all other members
};

}  // namespace hora
