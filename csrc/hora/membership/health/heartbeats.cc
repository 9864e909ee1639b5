#include "hora/membership/health/heartbeats.h"

#include <utility>

#include "hora/base/clock.h"
#include "hora/base/format.h"

namespace hora {
namespace {

constexpr int kBeatsPerSilence = 4;

}  // namespace

struct Heartbeats::Connection {
  explicit Connection(Neighbor who) : neighbor(std::move(who)) {}

  Neighbor neighbor;
  std::vector<std::byte> unsent;  // mutex_
  HeartbeatMessage incoming;         // the network's thread, as all below
  std::size_t received = 0;
  TimePoint heard = Now();
  bool over = false;
};

Heartbeats::Heartbeats(int first_rank, Duration silence, std::vector<Neighbor> neighbors,
                       std::shared_ptr<Board> board, PeerNetwork& network)
    : rank_(first_rank), silence_(silence), board_(std::move(board)), network_(network) {
  for (Neighbor& each : neighbors) {
    connections_.push_back(std::make_unique<Connection>(std::move(each)));
  }
  for (const auto& each : connections_) {
    Connection& connection = *each;
    network_.Watch(connection.neighbor.channel.fd(), [this, &connection] { Listen(connection); });
    network_.Rearm(connection.neighbor.channel.fd());
  }
  if (!connections_.empty()) network_.Tick(silence_ / kBeatsPerSilence, [this] { Beat(); });
}

Heartbeats::~Heartbeats() {
  network_.Tick(silence_, {});
  for (const auto& each : connections_) network_.Unwatch(each->neighbor.channel.fd());
}

void Heartbeats::Beat() {
  const TimePoint now = Now();
  if (board_->aborted()) BroadcastAbort();
  for (const auto& each : connections_) {
    if (each->over) continue;
    if (now - each->heard > silence_) {
      Lose(*each, fmt::format("has been silent for {:.1f} s",
                              std::chrono::duration<double>(now - each->heard).count()));
      continue;
    }
    const std::lock_guard lock(mutex_);
    if (!goodbye_) Say(*each, HeartbeatMessage{});
  }
}

void Heartbeats::Say(Connection& connection, const HeartbeatMessage& word) {
  // A neighbour that does not read is told nothing new: it is silent itself, or soon will be.
  constexpr std::size_t kMostUnsent = 8 * sizeof(HeartbeatMessage);
  const auto bytes = std::as_bytes(std::span(&word, 1));
  std::vector<std::byte>& unsent = connection.unsent;
  if (unsent.size() < kMostUnsent) unsent.insert(unsent.end(), bytes.begin(), bytes.end());
  Channel& channel = connection.neighbor.channel;
  while (!unsent.empty()) {
    const Result<std::size_t> taken = channel.Write(unsent);
    if (!taken || *taken == 0) break;  // what has ended is noticed by who reads
    unsent.erase(unsent.begin(), unsent.begin() + static_cast<std::ptrdiff_t>(*taken));
  }
  [[maybe_unused]] const Result<bool> flushed = channel.Flush();
}

void Heartbeats::Listen(Connection& connection) {
  Channel& channel = connection.neighbor.channel;
  while (!connection.over) {
    const auto into = std::as_writable_bytes(std::span(&connection.incoming, 1));
    const Result<std::size_t> got = channel.Read(into.subspan(connection.received));
    if (!got) {
      Lose(connection, fmt::format("is gone: {}", got.error().message()));
      return;
    }
    if (*got == 0) break;
    connection.heard = Now();
    connection.received += *got;
    if (connection.received < sizeof(HeartbeatMessage)) continue;
    connection.received = 0;
    if (!Hear(connection, connection.incoming)) connection.over = true;
  }
  if (!connection.over) network_.Rearm(channel.fd());
}

// False when nothing more is expected.
bool Heartbeats::Hear(Connection& connection, const HeartbeatMessage& word) {
  if (const Status status = word.Check(); !status.ok()) {
    Lose(connection, status.message());
    return false;
  }
  if (word.kind == HeartbeatMessage::Kind::kAbort) {
    board_->Abort(word.origin, word.cause());
    BroadcastAbort();
  }
  return word.kind != HeartbeatMessage::Kind::kShutdown;
}

// After an abort this may only be a consequence, which the board knows: the first cause stays.
void Heartbeats::Lose(Connection& connection, const std::string& how) {
  connection.over = true;
  const Neighbor& who = connection.neighbor;
  board_->Abort(who.rank, Error(StatusCode::kPeerFailed,
                                "rank {}, which speaks for host {}, {}. Look at that host and at "
                                "the network to it",
                                who.rank, who.host, how));
  BroadcastAbort();
}

void Heartbeats::BroadcastAbort() {
  const HeartbeatMessage word = HeartbeatMessage::Abort(board_->abort_origin(), board_->abort_status());
  const std::lock_guard lock(mutex_);
  if (std::exchange(told_, true)) return;
  for (const auto& each : connections_) Say(*each, word);
}

void Heartbeats::SendShutdown() {
  const std::lock_guard lock(mutex_);
  if (std::exchange(goodbye_, true)) return;
  for (const auto& each : connections_) Say(*each, {.kind = HeartbeatMessage::Kind::kShutdown});
}

}  // namespace hora
