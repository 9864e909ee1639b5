#include "hora/membership/local/rendezvous_message.h"

#include <sys/socket.h>
#include <unistd.h>

#include <cerrno>
#include <cstring>

#include "hora/base/format.h"

namespace hora {

LocalRendezvousMessage LocalRendezvousMessage::FromError(const Status& cause) {
  return {.kind = LocalMessageKind::kError, .error = StatusRecord::From(cause)};
}

Status LocalRendezvousMessage::cause() const { return error.ToStatus(); }

Status SendMessage(int fd, std::span<const std::byte> message, int passed_fd) {
  iovec buffer{const_cast<std::byte*>(message.data()), message.size()};
  msghdr header{.msg_iov = &buffer, .msg_iovlen = 1};
  alignas(cmsghdr) std::array<char, CMSG_SPACE(sizeof(int))> control{};
  if (passed_fd >= 0) {
    header.msg_control = control.data();
    header.msg_controllen = control.size();
    cmsghdr* const rights = CMSG_FIRSTHDR(&header);
    rights->cmsg_level = SOL_SOCKET;
    rights->cmsg_type = SCM_RIGHTS;
    rights->cmsg_len = CMSG_LEN(sizeof(int));
    std::memcpy(CMSG_DATA(rights), &passed_fd, sizeof(int));
  }
  const ssize_t sent = TEMP_FAILURE_RETRY(sendmsg(fd, &header, MSG_NOSIGNAL | MSG_DONTWAIT));
  if (sent == static_cast<ssize_t>(message.size())) return Status::Ok();
  const char* const reason = sent < 0 ? std::strerror(errno) : "short write";
  shutdown(fd, SHUT_WR);  // otherwise the peer would wait for the rest of the message
  return Error(StatusCode::kPeerFailed, "cannot send a rendezvous message: {}", reason);
}

Progress MessageReader::Read(int fd, std::span<std::byte> message) {
  while (received_ < message.size()) {
    iovec buffer{message.data() + received_, message.size() - received_};
    alignas(cmsghdr) std::array<char, CMSG_SPACE(sizeof(int))> control{};
    msghdr header{.msg_iov = &buffer, .msg_iovlen = 1};
    header.msg_control = control.data();
    header.msg_controllen = control.size();
    const ssize_t got = TEMP_FAILURE_RETRY(recvmsg(fd, &header, MSG_DONTWAIT | MSG_CMSG_CLOEXEC));
    if (got < 0 && errno == EAGAIN) return Progress::kIncomplete;
    if (got <= 0) return Progress::kClosed;
    // The control buffer holds one descriptor; the kernel closes any others.
    if ((header.msg_flags & MSG_CTRUNC) != 0) descriptor_lost_ = true;
    const cmsghdr* const rights = CMSG_FIRSTHDR(&header);
    if (rights != nullptr && rights->cmsg_level == SOL_SOCKET && rights->cmsg_type == SCM_RIGHTS &&
        rights->cmsg_len == CMSG_LEN(sizeof(int))) {
      int passed = -1;
      std::memcpy(&passed, CMSG_DATA(rights), sizeof(int));
      passed_fd_ = UniqueFd(passed);
    }
    received_ += static_cast<std::size_t>(got);
  }
  received_ = 0;
  return Progress::kComplete;
}

PeerIdentity IdentityOf(int fd) {
  ucred credentials{};
  socklen_t length = sizeof(credentials);
  if (getsockopt(fd, SOL_SOCKET, SO_PEERCRED, &credentials, &length) != 0) return {};
  return {.pid = credentials.pid, .same_user = credentials.uid == geteuid()};
}

}  // namespace hora
