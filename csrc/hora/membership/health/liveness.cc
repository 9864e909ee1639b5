#include "hora/membership/health/liveness.h"

#include <poll.h>
#include <pthread.h>
#include <sys/eventfd.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cerrno>
#include <cstdint>
#include <exception>
#include <system_error>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/service_thread.h"

namespace hora {
namespace {

constexpr char kShutdown = 'B';
constexpr int kMaxSleepMs = 1000;
constexpr int kSleepWithoutSocketMs = 20;
constexpr Duration kOutOfMemoryBackoff = std::chrono::milliseconds(10);

// Returns false if the system has no robust mutexes.
bool InitializeAndLock(pthread_mutex_t& mutex) {
  pthread_mutexattr_t attributes;
  pthread_mutexattr_init(&attributes);
  const bool is_locked = pthread_mutexattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED) == 0 &&
                         pthread_mutexattr_setrobust(&attributes, PTHREAD_MUTEX_ROBUST) == 0 &&
                         pthread_mutex_init(&mutex, &attributes) == 0 &&
                         pthread_mutex_trylock(&mutex) == 0;
  pthread_mutexattr_destroy(&attributes);
  return is_locked;
}

}  // namespace

Liveness::Liveness(int rank, std::vector<PeerSocket> peers, std::shared_ptr<Board> board,
                   RankMap global_ranks, int first_rank)
    : rank_(rank),
      first_rank_(first_rank),
      global_ranks_(std::move(global_ranks)),
      peers_(std::move(peers)),
      board_(std::move(board)) {
  presence(rank_).pid.store(getpid());
  if (peers_.empty()) return;
  // If eventfd fails, stopping the thread takes up to kMaxSleepMs.
  stop_fd_ = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
  try {
    thread_ =
        StartServiceThread("hora-liveness", [this](const std::stop_token& stop) { Run(stop); });
  } catch (const std::exception&) {
    CloseInForkedChild();  // so that the peers see the failure
    throw;
  }
}

Status Liveness::DeathOf(int global_rank, int pid) {
  return Error(StatusCode::kPeerFailed,
               "rank {} (pid {}) died: its connection closed without a shutdown message; see "
               "its output for the reason",
               global_rank, pid)
      .WithReason(ErrorReason::kPeerExited, RankSet::Of(global_rank));
}

Liveness::~Liveness() {
  thread_.request_stop();
  const std::uint64_t one = 1;
  [[maybe_unused]] const ssize_t written = write(stop_fd_, &one, sizeof(one));
  if (thread_.joinable()) thread_.join();
  CloseInForkedChild();  // closes the same descriptors
}

void Liveness::SendShutdown() {
  RecordEnd(rank_, RankState::kLeft);
  for (const PeerSocket& peer : peers_) {
    send(peer.fd, &kShutdown, sizeof(kShutdown), MSG_NOSIGNAL | MSG_DONTWAIT);
  }
}

void Liveness::CloseInForkedChild() noexcept {
  for (const PeerSocket& peer : peers_) close(peer.fd);
  if (stop_fd_ >= 0) close(stop_fd_);
}

void Liveness::Run(const std::stop_token& stop) {
  RankPresence& own = presence(rank_);
  const bool is_locked = InitializeAndLock(own.lifetime);
  RankState unknown = RankState::kUnknown;
  if (is_locked) own.state.compare_exchange_strong(unknown, RankState::kAlive);
  Watch(stop);
  if (is_locked) pthread_mutex_unlock(&own.lifetime);
}

void Liveness::Watch(const std::stop_token& stop) try {
  std::vector<pollfd> watched;
  for (const PeerSocket& peer : peers_) watched.push_back({peer.fd, POLLIN | POLLRDHUP, 0});
  watched.push_back({stop_fd_, POLLIN, 0});
  while (!stop.stop_requested()) {
    const bool has_live_peers = TestLifetimes();
    const bool lacks_socket = rank_ != first_rank_ && watched.front().fd < 0;
    const int events = poll(watched.data(), watched.size(),
                            has_live_peers && lacks_socket ? kSleepWithoutSocketMs : kMaxSleepMs);
    if (events < 0 && errno == ENOMEM) std::this_thread::sleep_for(kOutOfMemoryBackoff);
    if (events < 0 && errno != EINTR && errno != ENOMEM) {
      throw std::system_error(errno, std::generic_category(), "poll");
    }
    if (events <= 0) continue;
    for (std::size_t i = 0; i < peers_.size(); ++i) {
      // poll ignores negative descriptors.
      if (watched[i].revents != 0 && !IsAlive(peers_[i])) watched[i].fd = -1;
    }
  }
} catch (const std::exception& failure) {
  board_->Abort(rank_, Error(StatusCode::kResource, "rank {} cannot watch its peers: {}",
                             global_ranks_.Of(rank_), failure.what()));
}

// Reads from the peer's socket. Returns false if the peer has shut down or failed. After an abort
// a failure may be secondary; the board keeps the first cause.
bool Liveness::IsAlive(const PeerSocket& peer) {
  char byte = 0;
  const ssize_t got = recv(peer.fd, &byte, sizeof(byte), MSG_DONTWAIT);
  if (got < 0 && (errno == EAGAIN || errno == EINTR)) return true;
  if (got == 1 && byte == kShutdown) return false;
  const int global_rank = global_ranks_.Of(peer.rank);
  RecordDeath(peer.rank, peer.pid,
              got != 1 ? DeathOf(global_rank, peer.pid)
                       : Error(StatusCode::kInternal,
                               "rank {} (pid {}) sent byte {:#04x} where only a shutdown message "
                               "is allowed",
                               global_rank, peer.pid, static_cast<unsigned char>(byte)));
  return false;
}

// Records the deaths of the ranks to which this rank has no socket. Returns whether any of those
// ranks may be alive.
bool Liveness::TestLifetimes() {
  if (rank_ == first_rank_) return false;
  bool has_live_peers = false;
  for (int rank = first_rank_ + 1; rank < first_rank_ + board_->size(); ++rank) {
    RankPresence& peer = presence(rank);
    const RankState state = peer.state.load();
    if (rank == rank_ || state >= RankState::kLeft) continue;
    const int result = state == RankState::kAlive ? pthread_mutex_trylock(&peer.lifetime) : EBUSY;
    has_live_peers = has_live_peers || result == EBUSY;
    if (result == 0 || result == EOWNERDEAD) pthread_mutex_unlock(&peer.lifetime);
    // A rank that shuts down changes its state before it releases the mutex.
    if (result == EBUSY || peer.state.load() != RankState::kAlive) continue;
    RecordDeath(rank, peer.pid, DeathOf(global_ranks_.Of(rank), peer.pid));
  }
  return has_live_peers;
}

void Liveness::RecordDeath(int rank, int pid, const Status& cause) {
  board_->Abort(rank, cause);
  presence(rank).pid.store(pid);
  RecordEnd(rank, RankState::kDied);
}

void Liveness::RecordEnd(int rank, RankState end) {
  std::atomic<RankState>& state = presence(rank).state;
  RankState before = state.load();
  while (before < RankState::kLeft && !state.compare_exchange_weak(before, end)) {
  }
  for (int local = 0; local < board_->size(); ++local) board_->presence(local).Notify();
}

}  // namespace hora
