#include "hora/membership/health/liveness.h"

#include <poll.h>
#include <pthread.h>
#include <sys/eventfd.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cerrno>
#include <csignal>
#include <cstdint>
#include <exception>
#include <system_error>
#include <utility>

#include "hora/base/format.h"

namespace hora {
namespace {

constexpr char kShutdown = 'B';
constexpr int kMaxSleepMs = 1000;
constexpr Duration kOutOfMemoryBackoff = std::chrono::milliseconds(10);

}  // namespace

Liveness::Liveness(int rank, std::vector<PeerSocket> peers, std::shared_ptr<Board> board,
                   RankMap names)
    : rank_(rank), names_(std::move(names)), peers_(std::move(peers)), board_(std::move(board)) {
  if (!peers_.empty()) Start();
}

void Liveness::Start() {
  // If eventfd fails, stopping the thread takes up to kMaxSleepMs.
  stop_fd_ = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
  // Leave signals to the application's threads, which may rely on being interrupted.
  sigset_t all;
  sigset_t before;
  sigfillset(&all);
  pthread_sigmask(SIG_SETMASK, &all, &before);
  try {
    thread_ = std::jthread([this](const std::stop_token& stop) { Watch(stop); });
    pthread_setname_np(thread_.native_handle(), "hora-liveness");
  } catch (const std::exception&) {
    pthread_sigmask(SIG_SETMASK, &before, nullptr);
    CloseInForkedChild();  // so that the peers see the failure
    throw;
  }
  pthread_sigmask(SIG_SETMASK, &before, nullptr);
}

Liveness::~Liveness() {
  thread_.request_stop();
  const std::uint64_t one = 1;
  [[maybe_unused]] const ssize_t written = write(stop_fd_, &one, sizeof(one));
  if (thread_.joinable()) thread_.join();
  CloseInForkedChild();  // closes the same descriptors
}

void Liveness::SendShutdown() {
  for (const PeerSocket& peer : peers_) {
    send(peer.fd, &kShutdown, sizeof(kShutdown), MSG_NOSIGNAL | MSG_DONTWAIT);
  }
}

void Liveness::CloseInForkedChild() noexcept {
  for (const PeerSocket& peer : peers_) close(peer.fd);
  if (stop_fd_ >= 0) close(stop_fd_);
}

void Liveness::Watch(const std::stop_token& stop) try {
  std::vector<pollfd> watched;
  for (const PeerSocket& peer : peers_) watched.push_back({peer.fd, POLLIN | POLLRDHUP, 0});
  watched.push_back({stop_fd_, POLLIN, 0});
  while (!stop.stop_requested()) {
    const int events = poll(watched.data(), watched.size(), kMaxSleepMs);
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
                             names_.Of(rank_), failure.what()));
}

// Reads from the peer's socket. Returns false if the peer has shut down or failed. After an abort
// a failure may be secondary; the board keeps the first cause.
bool Liveness::IsAlive(const PeerSocket& peer) {
  char byte = 0;
  const ssize_t got = recv(peer.fd, &byte, sizeof(byte), MSG_DONTWAIT);
  if (got < 0 && (errno == EAGAIN || errno == EINTR)) return true;
  if (got == 1 && byte == kShutdown) return false;
  if (got == 1) {
    board_->Abort(
        peer.rank,
        Error(StatusCode::kInternal,
              "rank {} (pid {}) sent byte {:#04x} where only a shutdown message is allowed",
              names_.Of(peer.rank), peer.pid, static_cast<unsigned char>(byte)));
    return false;
  }
  board_->Abort(
      peer.rank,
      Error(StatusCode::kPeerFailed,
            "rank {} (pid {}) died: its connection closed without a shutdown message; see "
            "its output for the reason",
            names_.Of(peer.rank), peer.pid)
          .WithReason(ErrorReason::kPeerExited, RankSet::Of(names_.Of(peer.rank))));
  return false;
}

}  // namespace hora
