#include "hora/membership/local/rendezvous_server.h"

#include <fcntl.h>
#include <poll.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "hora/base/cancellation.h"
#include "hora/base/format.h"
#include "hora/base/stop_detection.h"
#include "hora/base/unique_fd.h"
#include "hora/membership/local/rendezvous_message.h"
#include "hora/net/secure/crypto.h"
#include "hora/net/socket/io.h"

namespace hora {
namespace {

// Applies only while the connections are at their limit, because a rank may be slow to start.
constexpr auto kHelloTimeout = std::chrono::seconds(2);
constexpr std::size_t kExtraConnections = 16;  // in addition to one per rank

// Owns the accepted connections and the board until the group is complete. Call Form once.
class RendezvousServer {
 public:
  RendezvousServer(const HostGroupOptions& options, std::uint64_t generation)
      : options_(options), generation_(generation) {}

  Result<HostGroup> Form(TimePoint deadline) {
    const BoardOptions board_options{.size = options_.size,
                                     .window_bytes = options_.tunables.window_bytes,
                                     .generation = generation_,
                                     .commit = options_.commit};
    Result<std::shared_ptr<Board>> board = Board::Create(board_options);
    if (!board) return Fail(std::move(board.error()));
    board_ = std::move(*board);
    board_->RecordCores(0, AllowedCores());
    if (Status status = Serve(deadline); !status.ok()) {
      // Connections in the listener's backlog stay there for the next attempt.
      FailAll(status);
      return Fail(std::move(status));
    }
    return Complete();
  }

 private:
  enum class Stage : std::uint8_t { kUnauthenticated, kErrorReporter, kWelcomed, kReady, kClosed };
  struct Connection {
    UniqueFd fd;
    PeerIdentity identity;
    TimePoint hello_deadline;
    Stage stage = Stage::kUnauthenticated;
    int rank = -1;
    MessageReader reader;
    Hello hello;
    LocalRendezvousMessage message;

    int pid() const { return identity.pid; }
    bool is_member() const { return stage == Stage::kWelcomed || stage == Stage::kReady; }
  };

  // Runs until all ranks are ready.
  Status Serve(TimePoint deadline) {
    for (RunningDeadline running(deadline); !AllRanksReady();) {
      if (Status status = CheckCancelled(); !status.ok()) return status;
      if (running.HasPassed()) return TimeoutError();
      const bool listener_ready = Wait(running.next_check());
      for (Connection& connection : connections_) {
        if (Status status = Advance(connection); !status.ok()) return status;
      }
      std::erase_if(connections_, [](const auto& each) { return each.stage == Stage::kClosed; });
      if (!listener_ready) continue;
      if (Status status = Accept(); !status.ok()) return status;
    }
    return Status::Ok();
  }

  // Sleeps until a connection is readable, a new one arrives or a timeout expires. Returns true if
  // the listener is readable.
  bool Wait(TimePoint deadline) {
    const bool has_capacity = HasCapacity();
    std::vector<pollfd> watched{{has_capacity ? options_.listen_fd : -1, POLLIN, 0}};
    for (const Connection& connection : connections_) {
      watched.push_back({connection.fd.get(), POLLIN | POLLRDHUP, 0});
      if (!has_capacity && connection.stage == Stage::kUnauthenticated) {
        deadline = std::min(deadline, connection.hello_deadline);
      }
    }
    poll(watched.data(), watched.size(), PollTimeoutMs(NextCancellationCheck(deadline)));
    return watched.front().revents != 0;
  }

  bool HasCapacity() const {
    return connections_.size() < static_cast<std::size_t>(options_.size) + kExtraConnections;
  }

  Status Accept() {
    UniqueFd fd(accept4(options_.listen_fd, nullptr, nullptr, SOCK_CLOEXEC | SOCK_NONBLOCK));
    if (!fd.valid()) {
      if (errno == EAGAIN || errno == EINTR || errno == ECONNABORTED) return Status::Ok();
      return Error(
          StatusCode::kResource,
          "rank 0 cannot accept the connections of the other {} ranks: {}; is the limit of open "
          "files (ulimit -n) too low?",
          options_.size - 1, std::strerror(errno));
    }
    const PeerIdentity identity = IdentityOf(fd.get());
    if (!identity.same_user) {
      ++rejected_;
      return Status::Ok();
    }
    connections_.push_back(
        {.fd = std::move(fd), .identity = identity, .hello_deadline = Now() + kHelloTimeout});
    return Status::Ok();
  }

  Status Advance(Connection& connection) {
    if (connection.stage == Stage::kClosed) return Status::Ok();
    const bool awaits_hello = connection.stage == Stage::kUnauthenticated;
    const std::span<std::byte> into =
        awaits_hello ? std::as_writable_bytes(std::span(&connection.hello, 1))
                     : std::as_writable_bytes(std::span(&connection.message, 1));
    const Progress progress = connection.reader.Read(connection.fd.get(), into);
    if (progress == Progress::kIncomplete) {
      const bool late = Now() >= connection.hello_deadline;
      if (awaits_hello && late && !HasCapacity()) connection.stage = Stage::kClosed;
      return Status::Ok();
    }
    const bool complete = progress == Progress::kComplete;
    if (complete && awaits_hello) return HandleHello(connection);
    if (complete && connection.stage == Stage::kErrorReporter) return connection.message.cause();
    if (complete && connection.stage == Stage::kWelcomed) {
      if (connection.message.kind == LocalMessageKind::kReady) {
        connection.stage = Stage::kReady;
        return Status::Ok();
      }
      const Status cause = connection.message.cause();
      return Error(cause, "rank {} (pid {}) cannot join: {}", connection.rank,
                   connection.identity.pid, cause.message())
          .WithReason(ErrorReason::kPeerInitFailed, RankSet::Of(connection.rank));
    }
    // The peer disconnected or sent an unexpected message. Its rank may still retry.
    if (connection.is_member()) {
      last_disconnect_ = fmt::format("rank {} (pid {}) joined and disconnected", connection.rank,
                                     connection.pid());
    }
    connection.stage = Stage::kClosed;
    return Status::Ok();
  }

  Status HandleHello(Connection& connection) {
    const Hello& hello = connection.hello;
    const bool has_key = hello.magic == Hello::kMagic && SameBytes(hello.key, options_.key.bytes());
    explicit_bzero(&connection.hello.key, sizeof(KeyBytes));
    if (!has_key) ++rejected_;
    const bool is_error_reporter =
        hello.version == kRendezvousVersion && hello.rank == Hello::kNoRank;
    if (has_key && is_error_reporter) {  // a reporter may disconnect right after sending
      connection.stage = Stage::kErrorReporter;
      return Status::Ok();
    }
    // A valid hello on a closed connection is left over from an abandoned attempt.
    if (!has_key || HasClosed(connection.fd.get())) {
      connection.stage = Stage::kClosed;
      return Status::Ok();
    }
    connection.stage = Stage::kWelcomed;  // so that FailAll sends the error to this peer too
    connection.rank = hello.rank;
    if (connection.identity.pid == 0) connection.identity.pid = hello.pid;
    if (Status status = CheckAdmission(connection); !status.ok()) return status;
    if (Status status = CheckUnclaimed(connection); !status.ok()) return status;
    SendWelcome(connection);
    return Status::Ok();
  }

  Status CheckAdmission(const Connection& connection) const {
    const int pid = connection.pid();
    if (connection.hello.version != kRendezvousVersion) {
      return Error(StatusCode::kInvalidArgument,
                   "version mismatch: pid {} uses version {} of the rendezvous, rank 0 (pid {}) "
                   "version {}: install the same hora for all ranks",
                   pid, connection.hello.version, getpid(), kRendezvousVersion);
    }
    if (connection.hello.size != options_.size) {
      return Error(StatusCode::kInvalidArgument,
                   "rank {} (pid {}) was started for {} ranks, rank 0 (pid {}) for {}",
                   connection.rank, pid, connection.hello.size, getpid(), options_.size);
    }
    if (connection.rank < 0 || connection.rank >= options_.size) {
      return Error(StatusCode::kInvalidArgument, "pid {} claims rank {}; expected 1 to {}", pid,
                   connection.rank, options_.size - 1);
    }
    if (connection.rank == 0) {
      return Error(StatusCode::kInvalidArgument,
                   "rank 0 is claimed by two processes: pid {} and pid {}", getpid(), pid);
    }
    return Status::Ok();
  }

  // A rank that retries replaces its closed connection. Two live claims indicate a launch error.
  Status CheckUnclaimed(const Connection& connection) {
    for (Connection& other : connections_) {
      const bool same_claim = other.is_member() && other.rank == connection.rank;
      if (!same_claim || &other == &connection) continue;
      if (!HasClosed(other.fd.get())) {
        return Error(StatusCode::kInvalidArgument,
                     "rank {} is claimed by two processes: pid {} and pid {}", connection.rank,
                     other.pid(), connection.pid());
      }
      other.stage = Stage::kClosed;
    }
    return Status::Ok();
  }

  void SendWelcome(Connection& connection) {
    const LocalRendezvousMessage message{.kind = LocalMessageKind::kWelcome,
                                         .pid = getpid(),
                                         .size = options_.size,
                                         .generation = generation_,
                                         .tunables = options_.tunables};
    const bool sent = SendMessage(connection.fd.get(), message, board_->fd()).ok();
    connection.stage = sent ? Stage::kWelcomed : Stage::kClosed;
  }

  void FailAll(const Status& cause) {
    const LocalRendezvousMessage error = LocalRendezvousMessage::FromError(cause);
    for (const Connection& connection : connections_) {
      // If sending fails, the rank still sees the connection close.
      if (connection.is_member()) (void)SendMessage(connection.fd.get(), error);
    }
    connections_.clear();
  }

  bool AllRanksReady() const {
    const auto is_ready = [](const Connection& c) { return c.stage == Stage::kReady; };
    const auto has_left = [&](const Connection& c) { return is_ready(c) && HasClosed(c.fd.get()); };
    return std::ranges::count_if(connections_, is_ready) == options_.size - 1 &&
           std::ranges::none_of(connections_, has_left);
  }

  Status TimeoutError() const {
    RankSet have = RankSet::Of(0);
    RankSet unready;
    for (const Connection& connection : connections_) {
      if (connection.is_member()) have.Add(connection.rank);
      if (connection.stage == Stage::kWelcomed) unready.Add(connection.rank);
    }
    RankSet missing = RankSet::AllOf(options_.size);
    missing.Remove(have);
    std::string text = fmt::format(
        "rendezvous timed out: the {} ranks of this host did not all join within {:g} s: have {}; "
        "missing {}",
        options_.size, Seconds(options_.timeout), have.ToString(), missing.ToString());
    if (!unready.empty()) text += fmt::format("; joined but not ready {}", unready.ToString());
    if (!last_disconnect_.empty()) text += "; " + last_disconnect_;
    if (rejected_ > 0) {
      text += fmt::format("; rejected {} connections without the job key", rejected_);
    }
    return Error(
        StatusCode::kTimeout,
        "{}; is every rank running, and does it call init? If ranks may be this late, raise "
        "HORA_START_TIMEOUT_SECONDS (horarun --start-timeout)",
        text);
  }

  // Ignores send errors: from here on, Liveness detects dead ranks.
  HostGroup Complete() {
    HostGroup group{.board = board_, .tunables = options_.tunables, .peers = {}};
    const LocalRendezvousMessage go{.kind = LocalMessageKind::kGo};
    for (Connection& connection : connections_) {
      if (connection.stage != Stage::kReady) continue;
      (void)SendMessage(connection.fd.get(), go);
      group.peers.push_back({connection.rank, connection.pid(), connection.fd.Release()});
    }
    std::ranges::sort(group.peers, {}, &PeerSocket::rank);
    return group;
  }

  const HostGroupOptions& options_;
  const std::uint64_t generation_;
  std::shared_ptr<Board> board_;
  std::vector<Connection> connections_;
  int rejected_ = 0;             // connections without the key
  std::string last_disconnect_;  // describes the last rank that left before the group was complete
};

}  // namespace

Result<HostGroup> ServeRendezvous(const HostGroupOptions& options, std::uint64_t generation,
                                  TimePoint deadline) {
  return RendezvousServer(options, generation).Form(deadline);
}

}  // namespace hora
