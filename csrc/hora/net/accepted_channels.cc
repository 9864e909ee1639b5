#include "hora/net/accepted_channels.h"

#include "hora/net/socket/io.h"

namespace hora {

bool AcceptedChannels::HasCapacity() {
  const std::lock_guard lock(mutex_);
  return channels_.size() < kCapacity;
}

void AcceptedChannels::Put(int peer, const ChannelId& channel_id, Channel channel) {
  {
    const std::lock_guard lock(mutex_);
    const Key key{peer, channel_id};
    if (const auto earlier = channels_.find(key); earlier != channels_.end()) {
      close_on_fork_.Remove(earlier->second.fd());
      channels_.erase(earlier);
    }
    close_on_fork_.Add(channel.fd());
    channels_.emplace(key, std::move(channel));
  }
  arrived_.notify_all();
}

std::optional<Channel> AcceptedChannels::Take(int peer, const ChannelId& channel_id,
                                              TimePoint deadline) {
  const Key key{peer, channel_id};
  std::optional<Channel> channel;
  std::unique_lock lock(mutex_);
  arrived_.wait_until(lock, deadline, [&] {
    channel = Extract(key);
    return channel.has_value() || closed_;
  });
  return channel;
}

std::optional<Channel> AcceptedChannels::Extract(const Key& key) {
  const auto found = channels_.find(key);
  if (found == channels_.end()) return std::nullopt;
  close_on_fork_.Remove(found->second.fd());
  std::optional<Channel> channel(std::move(found->second));
  channels_.erase(found);
  if (HasClosed(channel->fd())) channel.reset();
  return channel;
}

void AcceptedChannels::Close() {
  {
    const std::lock_guard lock(mutex_);
    closed_ = true;
  }
  arrived_.notify_all();
}

}  // namespace hora
