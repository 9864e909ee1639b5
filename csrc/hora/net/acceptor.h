// Accepts TCP connections and authenticates them with the job key.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/base/unique_fd.h"
#include "hora/net/secure/handshake.h"
#include "hora/net/socket/close_on_fork.h"
#include "hora/net/socket/tcp_socket.h"

namespace hora {

// A connection that has completed the handshake.
struct AcceptedConnection {
  Channel channel;
  PeerInfo peer;
  std::uint64_t generation;  // the generation that this end sent in the handshake
};

// Owns the listeners and the pending (not yet authenticated) connections, each of which must send
// a valid hello within kHandshakeTimeout and may then take much longer. The number of pending
// connections is limited. At the limit, a new connection evicts a silent or slow one, or else waits
// in the kernel's backlog, so that no other process can lock a job member out. Not thread-safe. No
// call blocks, and only std::bad_alloc is thrown. CloseInForkedChild is async-signal-safe.
class Acceptor {
 public:
  struct Options {
    JobCredentials credentials;
    int rank = -1;
    SecurityMode control = SecurityMode::kTls;  // kStore, kControl and kHeartbeat
    SecurityMode data = SecurityMode::kTls;
  };

  static Result<std::unique_ptr<Acceptor>> Open(Result<std::vector<TcpListener>> listeners,
                                                Options options);

  const SocketAddress& address() const { return listeners_.front().address(); }
  std::vector<SocketAddress> addresses() const;

  // Call Poll when fd() (an epoll descriptor) is readable and when deadline() has passed.
  int fd() const { return epoll_.get(); }
  TimePoint deadline() const;
  std::vector<AcceptedConnection> Poll();

  // Sets the generation that is sent to connections accepted from now on.
  void set_generation(std::uint64_t generation) { generation_ = generation; }
  // Derives the limit on pending connections from the number that the job's members may open at the
  // same time. Until then, a default applies.
  void ExpectConnections(std::size_t count);
  // Returns a suffix for timeout errors that describes the rejected connections, or "" if none.
  std::string RejectionSummary() const;
  // Returns an error if, since the last call, a hello had a valid tag (see hello.h) but a different
  // version or security mode. Retrying cannot fix that. The hello may have been replayed.
  std::optional<Status> TakeIncompatiblePeerError() {
    return std::exchange(incompatible_peer_, std::nullopt);
  }

  void CloseInForkedChild() const noexcept;

 private:
  struct PendingConnection {
    UniqueFd socket;  // moved into `handshake` once the security mode is known
    std::unique_ptr<Handshake> handshake;
    std::uint64_t generation = 0;
    TimePoint since;
    std::string address;
    int fd = -1;
    bool wants_write = false;  // epoll waits for EPOLLOUT instead of EPOLLIN
    bool has_sent = false;     // the peer has sent data

    bool has_valid_hello() const { return handshake != nullptr && handshake->has_valid_hello(); }
    TimePoint deadline() const;
    Status MakeError(StatusCode code, const char* text) const {
      return {code, address + ": " + text};
    }
  };
  using PendingMap = std::map<std::uint64_t, PendingConnection>;  // oldest first

  Acceptor(std::vector<TcpListener> listeners, UniqueFd epoll, Options options);

  bool WatchListeners(int operation);
  void AcceptAll(TcpListener& listener);
  void HandleAcceptError(const Status& cause);
  bool EvictPending();
  void PauseListening(Duration duration);
  void AddPending(UniqueFd socket);
  bool BeginHandshake(PendingConnection& connection);  // false if the hello is incomplete
  void Advance(std::uint64_t id, std::vector<AcceptedConnection>& completed);
  // `error` must start with the peer's address.
  void Reject(PendingMap::iterator connection, const Status& error, bool is_logged = true);

  std::vector<TcpListener> listeners_;
  const UniqueFd epoll_;
  const Options options_;
  CloseOnForkSet close_on_fork_;
  std::size_t max_pending_;
  PendingMap pending_;
  std::uint64_t next_id_ = 1;
  std::uint64_t generation_ = 0;
  TimePoint paused_until_{};  // the listeners are not polled until then
  std::uint64_t rejected_ = 0;
  std::string last_reason_;
  std::optional<Status> incompatible_peer_;
  TimePoint next_log_{};
};

}  // namespace hora
