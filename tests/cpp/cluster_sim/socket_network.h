// Simulated TCP and Unix stream sockets between the hosts of a Scheduler.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "scheduler/scheduler.h"

namespace hora::sim {

struct SocketName {
  int host = 0;
  int port = 0;
  std::string path;  // not empty for a Unix socket

  friend auto operator<=>(const SocketName&, const SocketName&) = default;
};

struct Socket {
  enum class State { kNew, kListening, kConnecting, kConnected, kReset };
  struct Input {
    std::string bytes;
    std::deque<int> descriptors;  // real descriptors that were passed with the bytes
    std::size_t low_watermark = 1;
    bool has_ended = false;
  };
  struct Output {
    std::string bytes;          // not acknowledged yet
    std::size_t delivered = 0;  // of `bytes`; only their acknowledgment was lost
    bool has_ended = false;
    bool is_in_flight = false;
    bool is_forgotten = false;  // a firewall drops the packets of this connection
    int retransmissions = 0;
    Duration max_retransmission_interval = std::chrono::seconds(120);
    TimePoint acknowledged_at;
  };

  Process* owner = nullptr;
  bool is_datagram = false;  // only selects a route
  bool is_closed = false;
  bool resets_on_close = false;
  State state = State::kNew;
  int error = 0;
  SocketName name;
  SocketName peer_name;
  std::shared_ptr<Socket> peer;
  std::deque<std::shared_ptr<Socket>> backlog;
  Input input;
  Output output;
};

// Delivers bytes in order and with random delays. During an outage, a sender retransmits with
// exponential backoff and never gives up. The hosts of paused processes keep acknowledging. Closing
// a socket with unread input, or sending to a closed socket, resets the connection.
//
// A change of a socket wakes KeyOf(socket.owner). No method blocks. Errors are errno values.
class SocketNetwork {
 public:
  using SocketPointer = std::shared_ptr<Socket>;

  explicit SocketNetwork(Scheduler& scheduler);

  // Drops all packets from one host to another until a call of Restore. Outages may overlap.
  void Cut(int from, int to) { ++outages_[{from, to}]; }
  void Restore(int from, int to) { --outages_[{from, to}]; }

  // New connections to the host fail with ECONNREFUSED until Admit is called.
  void Refuse(int host) { ++refusals_[host]; }
  void Admit(int host) { --refusals_[host]; }
  // Returns both ends of all established TCP connections.
  std::vector<SocketPointer> Connections();
  // Resets one end, which loses its buffers. The other end learns of it when it sends.
  void ResetEnd(Socket& socket);

  void Bind(Socket& socket, SocketName name);  // port 0 selects a port
  void Listen(const SocketPointer& socket);
  int Connect(const SocketPointer& socket, const SocketName& to);
  std::size_t window_bytes() const { return window_bytes_; }
  std::size_t Room(const Socket& socket) const;  // the number of bytes that Send accepts
  void Send(const SocketPointer& socket, std::string_view bytes);
  void Consume(Socket& socket, std::size_t bytes);  // of the input
  void EndOutput(const SocketPointer& socket);
  void Close(const SocketPointer& socket);
  std::uint32_t Events(const Socket& socket) const;  // as for poll

 private:
  bool CanReach(int from, int to) { return from == to || outages_[{from, to}] == 0; }
  bool IsCut(const Socket& from) {
    return from.output.is_forgotten || !CanReach(from.name.host, from.peer_name.host);
  }
  Duration Delay();
  void Notify(const Socket& socket) { scheduler_.Wake(KeyOf(socket.owner)); }
  void Transmit(const SocketPointer& socket);
  void Arrive(const SocketPointer& socket, std::size_t bytes);
  void Retransmit(const SocketPointer& socket, Duration first_interval);
  void Establish(const SocketPointer& socket);
  void Deliver(Socket& from, std::size_t bytes);
  void Abort(const SocketPointer& socket);
  void Reset(Socket& socket, int error);

  Scheduler& scheduler_;
  const Duration latency_;
  const std::size_t window_bytes_;
  std::map<std::pair<int, int>, int> outages_;
  std::map<SocketName, SocketPointer> listeners_;
  std::map<int, int> refusals_;
  std::vector<SocketPointer> connections_;
  int next_port_ = 30000;
};

}  // namespace hora::sim
