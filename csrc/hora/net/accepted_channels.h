// Holds the channels that peers have opened until this rank asks for them.
#pragma once

#include <condition_variable>
#include <map>
#include <mutex>
#include <optional>
#include <utility>

#include "hora/base/clock.h"
#include "hora/base/thread_annotations.h"
#include "hora/net/secure/channel.h"
#include "hora/net/secure/handshake.h"
#include "hora/net/socket/close_on_fork.h"

namespace hora {

// Holds at most one channel per peer and channel id. Thread-safe.
class AcceptedChannels {
 public:
  static constexpr std::size_t kCapacity = 4096;

  bool HasCapacity();
  // Replaces an earlier channel with the same peer and id; the peer abandoned that one to retry.
  void Put(int peer, const ChannelId& channel_id, Channel channel);
  // Waits for the channel. Returns nullopt at the deadline or after Close. Discards a channel that
  // the peer has already closed.
  std::optional<Channel> Take(int peer, const ChannelId& channel_id, TimePoint deadline);
  void Close();  // wakes all waiting threads

  void CloseInForkedChild() const noexcept { close_on_fork_.CloseAll(); }

 private:
  using Key = std::pair<int, ChannelId>;

  std::optional<Channel> Extract(const Key& key);  // requires mutex_

  std::mutex mutex_;
  std::condition_variable arrived_;
  bool closed_ HORA_GUARDED_BY(mutex_) = false;
  std::map<Key, Channel> channels_ HORA_GUARDED_BY(mutex_);
  CloseOnForkSet close_on_fork_{kCapacity};
};

}  // namespace hora
