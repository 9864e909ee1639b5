#include "cluster_sim/socket_network.h"

#include <poll.h>

#include <algorithm>
#include <array>
#include <cerrno>

namespace hora::sim {
namespace {

// Linux waits this long before the first retransmission of data and of a SYN.
constexpr Duration kRetransmissionTimeout = std::chrono::milliseconds(200);
constexpr Duration kSynRetransmissionTimeout = std::chrono::seconds(1);

bool IsUnix(const Socket& socket) { return !socket.peer_name.path.empty(); }

}  // namespace

SocketNetwork::SocketNetwork(Scheduler& scheduler)
    : scheduler_(scheduler),
      latency_(std::chrono::microseconds(scheduler.random().Pick(std::array{20, 300, 5000}))),
      window_bytes_(std::size_t{16} << scheduler.random().Between(10, 14)) {}

Duration SocketNetwork::Delay() { return scheduler_.RandomDuration(latency_, 2 * latency_); }

void SocketNetwork::Bind(Socket& socket, SocketName name) {
  if (name.path.empty() && name.port == 0) name.port = next_port_++;
  socket.name = std::move(name);
}

void SocketNetwork::Listen(const SocketPointer& socket) {
  socket->state = Socket::State::kListening;
  listeners_[socket->name] = socket;
}

int SocketNetwork::Connect(const SocketPointer& socket, const SocketName& to) {
  Bind(*socket, {.host = socket->owner->host});
  socket->peer_name = to;
  if (socket->is_datagram) return 0;
  if (IsUnix(*socket)) {
    if (!listeners_.contains(to)) return ECONNREFUSED;
    Establish(socket);
    return 0;
  }
  socket->state = Socket::State::kConnecting;
  Transmit(socket);
  return EINPROGRESS;
}

void SocketNetwork::Establish(const SocketPointer& socket) {
  const auto found = listeners_.find(socket->peer_name);
  if (found == listeners_.end() || (!IsUnix(*socket) && refusals_[socket->peer_name.host] > 0)) {
    return Reset(*socket, ECONNREFUSED);
  }
  Socket& listener = *found->second;
  socket->state = Socket::State::kConnected;
  socket->peer = std::make_shared<Socket>(Socket{.owner = listener.owner,
                                                 .state = Socket::State::kConnected,
                                                 .name = listener.name,
                                                 .peer_name = socket->name,
                                                 .peer = socket});
  socket->peer->peer_name.path = listener.name.path;
  socket->peer->output.acknowledged_at = scheduler_.now();
  listener.backlog.push_back(socket->peer);
  if (!IsUnix(*socket)) connections_.insert(connections_.end(), {socket, socket->peer});
  Notify(listener);
  Notify(*socket);
}

std::vector<SocketNetwork::SocketPointer> SocketNetwork::Connections() {
  std::erase_if(connections_, [](const SocketPointer& each) {
    return each->is_closed || each->state != Socket::State::kConnected;
  });
  return connections_;
}

void SocketNetwork::ResetEnd(Socket& socket) {
  socket.input.bytes.clear();
  Reset(socket, ECONNRESET);
}

std::size_t SocketNetwork::Room(const Socket& socket) const {
  if (socket.state != Socket::State::kConnected) return 0;
  const std::size_t used = socket.output.bytes.size() + socket.peer->input.bytes.size();
  return window_bytes_ - std::min(used, window_bytes_);
}

void SocketNetwork::Send(const SocketPointer& socket, std::string_view bytes) {
  socket->output.bytes += bytes;
  Transmit(socket);
}

void SocketNetwork::Consume(Socket& socket, std::size_t bytes) {
  const bool was_full = Room(*socket.peer) == 0;
  socket.input.bytes.erase(0, bytes);
  if (was_full) Notify(*socket.peer);
}

void SocketNetwork::EndOutput(const SocketPointer& socket) {
  if (socket->state != Socket::State::kConnected) return;
  socket->output.has_ended = true;
  Transmit(socket);
}

void SocketNetwork::Close(const SocketPointer& socket) {
  socket->is_closed = true;
  if (socket->state == Socket::State::kListening) listeners_.erase(socket->name);
  for (const SocketPointer& waiting : std::exchange(socket->backlog, {})) {
    waiting->is_closed = true;
    Abort(waiting);
  }
  if (socket->state == Socket::State::kConnecting) socket->state = Socket::State::kReset;
  if (!socket->input.bytes.empty() || socket->resets_on_close) Abort(socket);
  EndOutput(socket);
}

// Sends a reset, which follows the bytes that are on their way and is not retransmitted.
void SocketNetwork::Abort(const SocketPointer& socket) {
  if (std::exchange(socket->state, Socket::State::kReset) != Socket::State::kConnected) return;
  scheduler_.At(scheduler_.now() + (IsUnix(*socket) ? Duration() : Delay()), [this, socket] {
    if (IsCut(*socket)) return;
    if (socket->output.retransmissions == 0) Deliver(*socket, socket->output.bytes.size());
    Reset(*socket->peer, ECONNRESET);
  });
}

void SocketNetwork::Reset(Socket& socket, int error) {
  if (std::exchange(socket.state, Socket::State::kReset) != Socket::State::kReset) {
    socket.error = error;
  }
  Notify(socket);
}

// A socket has one flight of bytes at a time, which may end in the middle of a message.
void SocketNetwork::Transmit(const SocketPointer& socket) {
  if (std::exchange(socket->output.is_in_flight, true)) return;
  std::size_t bytes = socket->output.bytes.size();
  if (IsUnix(*socket)) return Arrive(socket, bytes);
  if (bytes > 1 && scheduler_.random().OneIn(4)) bytes = 1 + scheduler_.random().Next() % bytes;
  scheduler_.At(scheduler_.now() + Delay(), [this, socket, bytes] { Arrive(socket, bytes); });
}

void SocketNetwork::Arrive(const SocketPointer& socket, std::size_t bytes) {
  if (socket->state == Socket::State::kReset) return;
  Socket::Output& output = socket->output;
  const bool is_syn = socket->state == Socket::State::kConnecting;
  const bool arrives = !IsCut(*socket);
  if (arrives && !is_syn) Deliver(*socket, bytes);
  if (!arrives || !CanReach(socket->peer_name.host, socket->name.host)) {
    return Retransmit(socket, is_syn ? kSynRetransmissionTimeout : kRetransmissionTimeout);
  }
  output.is_in_flight = false;
  output.retransmissions = 0;
  output.acknowledged_at = scheduler_.now();
  if (is_syn) return Establish(socket);
  const SocketPointer& peer = socket->peer;
  if (peer->state == Socket::State::kReset) return Reset(*socket, ECONNRESET);
  if (peer->is_closed && output.delivered > 0) Abort(peer);
  output.bytes.erase(0, std::exchange(output.delivered, 0));
  Notify(*socket);
  if (!output.bytes.empty()) Transmit(socket);
}

void SocketNetwork::Retransmit(const SocketPointer& socket, Duration first_interval) {
  Socket::Output& output = socket->output;
  const Duration interval = std::min(first_interval * (1 << std::min(output.retransmissions, 10)),
                                     output.max_retransmission_interval);
  scheduler_.At(scheduler_.now() + interval, [this, socket] {
    ++socket->output.retransmissions;
    Arrive(socket, socket->output.delivered > 0 ? 0 : socket->output.bytes.size());
  });
}

// Delivers the first `bytes` of the output, except those that have arrived before.
void SocketNetwork::Deliver(Socket& from, std::size_t bytes) {
  Socket::Output& output = from.output;
  Socket& to = *from.peer;
  if (to.state == Socket::State::kReset) return;
  if (bytes > output.delivered) {
    to.input.bytes.append(output.bytes, output.delivered, bytes - output.delivered);
    output.delivered = bytes;
  }
  if (output.has_ended && output.delivered == output.bytes.size()) to.input.has_ended = true;
  Notify(to);
}

std::uint32_t SocketNetwork::Events(const Socket& socket) const {
  if (socket.state == Socket::State::kReset) {
    return POLLIN | POLLOUT | POLLRDHUP | POLLHUP | (socket.error != 0 ? POLLERR : 0);
  }
  std::uint32_t events = 0;
  if (!socket.backlog.empty() || socket.input.bytes.size() >= socket.input.low_watermark) {
    events |= POLLIN;
  }
  if (socket.input.has_ended) events |= POLLIN | POLLRDHUP;
  if (socket.input.has_ended && socket.output.has_ended) events |= POLLHUP;
  if (Room(socket) > 0 || socket.output.has_ended) events |= POLLOUT;
  return events;
}

}  // namespace hora::sim
