#include "hora/membership/health/heartbeats.h"

#include <utility>

#include "hora/base/clock.h"
#include "hora/base/format.h"

namespace hora {
namespace {

constexpr int kHeartbeatsPerTimeout = 4;

}  // namespace

struct Heartbeats::Connection {
  explicit Connection(Neighbor peer) : neighbor(std::move(peer)) {}

  Neighbor neighbor;
  std::vector<std::byte> unsent;  // guarded by Heartbeats::mutex_
  HeartbeatMessage incoming;      // this and the following fields: network thread only
  std::size_t received = 0;
  TimePoint last_received = Now();
  bool closed = false;
};

Heartbeats::Heartbeats(Duration timeout, std::vector<Neighbor> neighbors,
                       std::shared_ptr<Board> board, PeerNetwork& network, RankMap names)
    : names_(std::move(names)), timeout_(timeout), board_(std::move(board)), network_(network) {
  for (Neighbor& each : neighbors) {
    connections_.push_back(std::make_unique<Connection>(std::move(each)));
  }
  for (const auto& each : connections_) {
    Connection& connection = *each;
    network_.Watch(connection.neighbor.channel.fd(), [this, &connection] { Receive(connection); });
    network_.Rearm(connection.neighbor.channel.fd());
  }
  if (!connections_.empty()) network_.Tick(timeout_ / kHeartbeatsPerTimeout, [this] { OnTick(); });
}

Heartbeats::~Heartbeats() {
  network_.Tick(timeout_, {});
  for (const auto& each : connections_) network_.Unwatch(each->neighbor.channel.fd());
}

void Heartbeats::OnTick() {
  const TimePoint now = Now();
  if (board_->aborted()) BroadcastAbort();
  for (const auto& each : connections_) {
    if (each->closed) continue;
    if (now - each->last_received > timeout_) {
      FailNeighbor(*each,
                   fmt::format("has been silent for {:.1f} s",
                               std::chrono::duration<double>(now - each->last_received).count()));
      continue;
    }
    const std::lock_guard lock(mutex_);
    if (!shutdown_sent_) Send(*each, HeartbeatMessage{});
  }
}

void Heartbeats::Send(Connection& connection, const HeartbeatMessage& message) {
  // Drop messages to a neighbor that does not read: it will time out anyway.
  constexpr std::size_t kMaxUnsentBytes = 8 * sizeof(HeartbeatMessage);
  const auto bytes = std::as_bytes(std::span(&message, 1));
  std::vector<std::byte>& unsent = connection.unsent;
  if (unsent.size() < kMaxUnsentBytes) unsent.insert(unsent.end(), bytes.begin(), bytes.end());
  Channel& channel = connection.neighbor.channel;
  while (!unsent.empty()) {
    const Result<std::size_t> taken = channel.Write(unsent);
    if (!taken || *taken == 0) break;  // Receive detects a closed connection
    unsent.erase(unsent.begin(), unsent.begin() + static_cast<std::ptrdiff_t>(*taken));
  }
  [[maybe_unused]] const Result<bool> flushed = channel.Flush();
}

void Heartbeats::Receive(Connection& connection) {
  Channel& channel = connection.neighbor.channel;
  while (!connection.closed) {
    const auto into = std::as_writable_bytes(std::span(&connection.incoming, 1));
    const Result<std::size_t> got = channel.Read(into.subspan(connection.received));
    if (!got) {
      FailNeighbor(connection, fmt::format("disconnected: {}", got.error().message()));
      return;
    }
    if (*got == 0) break;
    connection.last_received = Now();
    connection.received += *got;
    if (connection.received < sizeof(HeartbeatMessage)) continue;
    connection.received = 0;
    if (!Handle(connection, connection.incoming)) connection.closed = true;
  }
  if (!connection.closed) network_.Rearm(channel.fd());
}

// Returns false if no more messages are expected.
bool Heartbeats::Handle(Connection& connection, const HeartbeatMessage& message) {
  if (const Status status = message.Check(); !status.ok()) {
    FailNeighbor(connection, status.message());
    return false;
  }
  if (message.kind == HeartbeatMessage::Kind::kAbort) {
    board_->Abort(message.origin, message.cause());
    BroadcastAbort();
  }
  return message.kind != HeartbeatMessage::Kind::kShutdown;
}

// After an abort this may be a secondary failure; the board keeps the first cause.
void Heartbeats::FailNeighbor(Connection& connection, const std::string& symptom) {
  connection.closed = true;
  const Neighbor& peer = connection.neighbor;
  board_->Abort(peer.rank,
                Error(StatusCode::kPeerFailed,
                      "rank {}, the first rank of host {}, {}. Check that host and "
                      "the network connection to it",
                      names_.Of(peer.rank), peer.host, symptom)
                    .WithReason(ErrorReason::kPeerExited, RankSet::Of(names_.Of(peer.rank))));
  BroadcastAbort();
}

void Heartbeats::BroadcastAbort() {
  const HeartbeatMessage message =
      HeartbeatMessage::Abort(board_->abort_origin(), board_->abort_status());
  const std::lock_guard lock(mutex_);
  if (std::exchange(abort_sent_, true)) return;
  for (const auto& each : connections_) Send(*each, message);
}

void Heartbeats::SendShutdown() {
  const std::lock_guard lock(mutex_);
  if (std::exchange(shutdown_sent_, true)) return;
  for (const auto& each : connections_) Send(*each, {.kind = HeartbeatMessage::Kind::kShutdown});
}

}  // namespace hora
