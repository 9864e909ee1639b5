// Connects to the first of several addresses that answers.
#pragma once

#include <cstddef>
#include <functional>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/base/unique_fd.h"
#include "hora/net/socket/address.h"

namespace hora {

// Tries each route once, in order. The next attempt starts when the previous one has failed or
// after 250 ms, and earlier attempts continue (as in RFC 8305). No call blocks. Not thread-safe.
class DialRace {
 public:
  struct Route {
    SocketAddress to;
    SocketAddress from{};  // unset: the routing table selects the source address
  };
  // Is told about each new socket, and again before the socket is closed or returned. If it returns
  // false for a new socket, that attempt fails with errno.
  using Observer = std::function<bool(int fd, bool is_new)>;

  DialRace(const std::vector<Route>& routes, Observer observer);
  ~DialRace();
  DialRace(const DialRace&) = delete;
  DialRace& operator=(const DialRace&) = delete;

  // Call at first, when a socket is writable and when deadline() has passed. Returns the
  // connection, or an invalid descriptor while attempts are pending and once all have failed.
  UniqueFd Advance();
  TimePoint deadline() const { return deadline_; }
  bool has_failed() const;
  std::size_t winner() const { return winner_; }  // the route of the connection

  // Returns the errno value of a route; ETIMEDOUT if it has no result yet.
  int ErrorOf(std::size_t route) const { return attempts_[route].error; }
  // Lists each address with its cause. The route `decisive` determines the code (see DialError),
  // because the other addresses may belong to a different host in this host's networks.
  Status ToStatus(std::size_t decisive = 0) const;

 private:
  struct Attempt {
    Route route;
    int error;
    UniqueFd socket{};
  };

  void Start(Attempt& attempt);
  UniqueFd Release(Attempt& attempt);

  const Observer observer_;
  std::vector<Attempt> attempts_;
  std::size_t started_ = 0;
  std::size_t winner_ = 0;
  TimePoint deadline_{};  // the start of the next attempt, or the end of all
};

}  // namespace hora
