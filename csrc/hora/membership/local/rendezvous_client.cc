#include "hora/membership/local/rendezvous_client.h"

#include <poll.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstddef>
#include <cstring>
#include <utility>

#include "hora/base/cancellation.h"
#include "hora/base/format.h"
#include "hora/base/stop_detection.h"
#include "hora/base/unique_fd.h"
#include "hora/membership/local/rendezvous_message.h"
#include "hora/net/socket/io.h"

namespace hora {
namespace {

constexpr int kMinBackoffMs = 1;
constexpr int kMaxBackoffMs = 20;
// The launcher listens before it starts the ranks. If connections are refused for this long, rank 0
// has exited.
constexpr Duration kRefusedTimeout = std::chrono::seconds(1);

class RendezvousClient {
 public:
  RendezvousClient(const HostGroupOptions& options, TimePoint deadline)
      : options_(options), deadline_(deadline) {}

  Result<HostGroup> Join() {
    if (Status status = Connect(); !status.ok()) return Fail(std::move(status));
    SendHello();
    LocalRendezvousMessage welcome;
    if (Status status = Receive(welcome); !status.ok()) return Fail(std::move(status));
    server_pid_ = welcome.pid;
    Result<std::shared_ptr<Board>> board = AttachBoard(welcome);
    if (!board) {
      // Rank 0 forwards the error, so that the other ranks do not wait for this one.
      (void)SendMessage(fd_.get(), LocalRendezvousMessage::FromError(board.error()));
      return Fail(std::move(board.error()));
    }
    (*board)->RecordCores(options_.rank, AllowedCores());
    LocalRendezvousMessage go;
    // If sending fails, rank 0 has disconnected, but Receive may still return rank 0's error.
    (void)SendMessage(fd_.get(), LocalRendezvousMessage{.kind = LocalMessageKind::kReady});
    Status status = Receive(go);
    if (status.ok() && go.kind != LocalMessageKind::kGo) {
      status = Error(StatusCode::kInternal,
                     "rank 0 (pid {}) sent an unexpected rendezvous message of kind {}",
                     server_pid_, static_cast<unsigned>(go.kind));
    }
    if (!status.ok()) return Fail(std::move(status));
    return HostGroup{.board = std::move(*board),
                     .tunables = welcome.tunables,
                     .peers = {{.rank = 0, .pid = server_pid_, .fd = fd_.Release()}}};
  }

  Status SendError(const Status& error) {
    if (Status status = Connect(); !status.ok()) return status;
    SendHello();
    return SendMessage(fd_.get(), LocalRendezvousMessage::FromError(error));
  }

 private:
  Status Connect() {
    constexpr std::size_t kMaxNameLength = sizeof(sockaddr_un::sun_path) - 1;
    if (options_.rendezvous.empty() || options_.rendezvous.size() > kMaxNameLength) {
      return Error(StatusCode::kInvalidArgument,
                   "rank {}: the rendezvous name has {} bytes; expected 1 to {}", options_.rank,
                   options_.rendezvous.size(), kMaxNameLength);
    }
    const TimePoint refused_deadline = Now() + kRefusedTimeout;
    for (int backoff_ms = kMinBackoffMs;;) {
      fd_ = OpenAbstractSocket(options_.rendezvous, connect);
      if (fd_.valid()) break;
      if (errno == EMFILE || errno == ENFILE || errno == ENOBUFS || errno == ENOMEM) {
        return Error(StatusCode::kResource, "rank {}: cannot open a socket: {} (see ulimit -n)",
                     options_.rank, std::strerror(errno));
      }
      // ECONNREFUSED: nothing is bound to the name. EAGAIN: the backlog is full.
      const bool refused = errno == ECONNREFUSED;
      const bool retryable = refused || errno == EAGAIN || errno == EINTR;
      if (!retryable) {
        return Error(StatusCode::kPeerFailed, "rank {}: cannot connect to rank 0 at '{}': {}",
                     options_.rank, options_.rendezvous, std::strerror(errno));
      }
      if (deadline_.HasPassed() || !CheckCancelled().ok()) return TimeoutError();
      if (refused && Now() >= refused_deadline) {
        return Error(
            StatusCode::kPeerFailed,
            "rank {}: no process listens at '{}': rank 0 has exited (see its output), or this "
            "rank is in a different network namespace than the other ranks of its host",
            options_.rank, options_.rendezvous);
      }
      poll(nullptr, 0, std::min(backoff_ms, PollTimeoutMs(deadline_.next_check())));
      backoff_ms = std::min(2 * backoff_ms, kMaxBackoffMs);
    }
    if (!IdentityOf(fd_.get()).same_user) {
      return Error(
          StatusCode::kPeerFailed,
          "rank {}: '{}' belongs to a process of another user, not to rank 0; all ranks of a job "
          "must run as one user",
          options_.rank, options_.rendezvous);
    }
    return Status::Ok();
  }

  void SendHello() {
    Hello hello{.rank = options_.rank, .size = options_.size, .pid = getpid()};
    std::ranges::copy(options_.key.bytes(), hello.key.begin());
    // If sending fails, rank 0 has disconnected, which Receive reports.
    (void)SendMessage(fd_.get(), hello);
    explicit_bzero(&hello, sizeof(hello));
  }

  // Fails on an error message or a disconnect.
  Status Receive(LocalRendezvousMessage& message) {
    for (;;) {
      const auto into = std::as_writable_bytes(std::span(&message, 1));
      const Progress progress = reader_.Read(fd_.get(), into);
      if (progress == Progress::kComplete) break;
      if (progress == Progress::kClosed && server_pid_ == 0) {
        return Error(StatusCode::kPeerFailed,
                     "rank 0 at '{}' closed the connection to rank {} without a reply: it has "
                     "exited, or the two have the keys of different jobs",
                     options_.rendezvous, options_.rank);
      }
      if (progress == Progress::kClosed) {
        return Error(StatusCode::kPeerFailed,
                     "rank 0 (pid {}) closed the connection before all ranks joined: see its "
                     "output for the reason",
                     server_pid_);
      }
      if (!AwaitSocket(fd_.get(), POLLIN, deadline_)) return TimeoutError();
    }
    return message.kind == LocalMessageKind::kError ? message.cause() : Status::Ok();
  }

  Result<std::shared_ptr<Board>> AttachBoard(const LocalRendezvousMessage& welcome) {
    UniqueFd passed = reader_.TakePassedFd();
    if (welcome.kind != LocalMessageKind::kWelcome || welcome.size != options_.size) {
      return Fail(
          Error(StatusCode::kInternal,
                "rank 0 (pid {}) sent an unexpected rendezvous message of kind {} for {} ranks",
                welcome.pid, static_cast<unsigned>(welcome.kind), welcome.size));
    }
    if (!passed.valid()) {
      return Fail(Error(StatusCode::kResource,
                        "rank {} (pid {}): the board's descriptor did not arrive{}", options_.rank,
                        getpid(),
                        reader_.descriptor_lost() ? ": too many open files (ulimit -n)" : ""));
    }
    return Board::Attach(passed.Release(), {.size = options_.size,
                                            .window_bytes = welcome.tunables.window_bytes,
                                            .generation = welcome.generation,
                                            .commit = options_.commit});
  }

  Status TimeoutError() const {
    if (Status status = CheckCancelled(); !status.ok()) return status;
    const double seconds = Seconds(options_.timeout);
    if (server_pid_ != 0) {
      return Error(StatusCode::kTimeout,
                   "rank {}: timed out while rank 0 (pid {}) still waits for other ranks after "
                   "{:g} s: see its output",
                   options_.rank, server_pid_, seconds);
    }
    return Error(StatusCode::kTimeout,
                 "rank {}: timed out: rank 0 did not answer at '{}' within {:g} s. If it is only "
                 "late, raise HORA_START_TIMEOUT_SECONDS (horarun --start-timeout)",
                 options_.rank, options_.rendezvous, seconds);
  }

  const HostGroupOptions& options_;
  RunningDeadline deadline_;
  UniqueFd fd_;
  MessageReader reader_;
  int server_pid_ = 0;  // 0 until the welcome message arrives
};

}  // namespace

Result<HostGroup> JoinRendezvous(const HostGroupOptions& options, TimePoint deadline) {
  return RendezvousClient(options, deadline).Join();
}

Status PublishErrorToHostGroup(const std::string& rendezvous, const JobKey& key,
                               const Status& error, TimePoint deadline) {
  const HostGroupOptions options{.rank = Hello::kNoRank, .rendezvous = rendezvous, .key = key};
  return RendezvousClient(options, deadline).SendError(error);
}

}  // namespace hora
