#include "hora/net/socket/dial_race.h"

#include <poll.h>

#include <algorithm>
#include <cerrno>
#include <string>
#include <utility>

#include "hora/base/format.h"
#include "hora/net/socket/io.h"
#include "hora/net/socket/tcp_socket.h"

namespace hora {
namespace {

constexpr Duration kAttemptDelay = std::chrono::milliseconds(250);
constexpr Duration kSynTimeout = std::chrono::seconds(3);  // long enough to retransmit a lost SYN

}  // namespace

DialRace::DialRace(const std::vector<Route>& routes, Observer observer)
    : observer_(std::move(observer)) {
  for (const Route& route : routes) attempts_.push_back({.route = route, .error = ETIMEDOUT});
}

DialRace::~DialRace() {
  for (Attempt& attempt : attempts_) Release(attempt);
}

UniqueFd DialRace::Advance() {
  const TimePoint now = Now();
  for (std::size_t i = 0; i < started_; ++i) {
    Attempt& attempt = attempts_[i];
    if (!attempt.socket.valid() || !IsReady(attempt.socket.get(), POLLOUT)) continue;
    UniqueFd socket = Release(attempt);
    attempt.error = ConnectError(socket.get());
    winner_ = i;
    if (attempt.error != 0) continue;
    SetCongestionControl(socket.get());
    return socket;
  }
  while (started_ < attempts_.size() &&
         (now >= deadline_ || !attempts_[started_ - 1].socket.valid())) {
    Start(attempts_[started_++]);
    deadline_ = Now() + (started_ < attempts_.size() ? kAttemptDelay : kSynTimeout);
  }
  if (now >= deadline_) {
    for (Attempt& attempt : attempts_) Release(attempt);
  }
  return {};
}

bool DialRace::has_failed() const {
  return started_ == attempts_.size() &&
         std::ranges::none_of(attempts_, [](const Attempt& each) { return each.socket.valid(); });
}

Status DialRace::ToStatus(std::size_t decisive) const {
  while (decisive + 1 < attempts_.size() && ErrorOf(decisive) == EAFNOSUPPORT) ++decisive;
  std::vector<std::string> causes;
  for (std::size_t i = 0; i < attempts_.size(); ++i) {
    const SocketAddress& to = attempts_[i].route.to;
    causes.push_back(i < std::max<std::size_t>(started_, 1) ? DialError(to, ErrorOf(i)).message()
                                                            : to.ToString() + ": not tried yet");
  }
  return DialError(attempts_[decisive].route.to, ErrorOf(decisive))
      .WithMessage(StrJoin(causes, ". Also at "));
}

void DialRace::Start(Attempt& attempt) {
  UniqueFd socket = BeginConnect(attempt.route.to, attempt.route.from);
  if (socket.valid() && observer_(socket.get(), /*is_new=*/true)) {
    attempt.socket = std::move(socket);
  } else {
    attempt.error = errno;
  }
}

UniqueFd DialRace::Release(Attempt& attempt) {
  if (attempt.socket.valid()) observer_(attempt.socket.get(), /*is_new=*/false);
  return std::move(attempt.socket);
}

}  // namespace hora
