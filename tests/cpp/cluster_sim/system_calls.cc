// Routes the socket, epoll and eventfd calls of the code under test to the DescriptorTable. All
// simulated sockets are non-blocking. Host h has the address 10.0.0.(h + 1).
#include <arpa/inet.h>
#include <ifaddrs.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <span>

#include "cluster_sim/descriptor_table.h"
#include "scheduler/wrap.h"

namespace hora::sim {
namespace {

constexpr std::uint32_t kFirstAddress = 0x0a000001;
constexpr int kTcpRtoMaxMs = 44;  // since Linux 6.15

DescriptorTable& Table() { return DescriptorTable::Instance(); }

// Every call on a socket is a preemption point.
std::shared_ptr<Socket> SocketOf(int fd) {
  Table().scheduler().Preempt();
  return Table().Find(fd).socket;
}

int Return(int error) {
  errno = error;
  return error == 0 ? 0 : -1;
}

SocketName NameOf(const sockaddr* address, socklen_t bytes) {
  if (address->sa_family == AF_UNIX) {
    const char* const path = reinterpret_cast<const sockaddr_un*>(address)->sun_path;
    return {.host = Table().scheduler().process().host,
            .path = std::string(path, bytes - offsetof(sockaddr_un, sun_path))};
  }
  const auto& internet = *reinterpret_cast<const sockaddr_in*>(address);
  return {.host = static_cast<int>(ntohl(internet.sin_addr.s_addr) - kFirstAddress),
          .port = ntohs(internet.sin_port)};
}

template <class T>
int CopyOut(const T& value, void* into, socklen_t* bytes) {
  *bytes = std::min<socklen_t>(*bytes, sizeof(value));
  std::memcpy(into, &value, *bytes);
  return 0;
}

int CopyName(const SocketName& name, sockaddr* into, socklen_t* bytes) {
  return CopyOut(sockaddr_in{.sin_family = AF_INET,
                             .sin_port = htons(static_cast<std::uint16_t>(name.port)),
                             .sin_addr = {htonl(kFirstAddress + name.host)}},
                 into, bytes);
}

tcp_info InfoOf(const Socket& socket) {
  const Duration age = Table().scheduler().now() - socket.output.acknowledged_at;
  tcp_info info{};
  info.tcpi_retransmits = static_cast<std::uint8_t>(std::min(socket.output.retransmissions, 255));
  info.tcpi_last_ack_recv = static_cast<std::uint32_t>(age / std::chrono::milliseconds(1));
  return info;
}

void ReceiveDescriptor(Socket& socket, msghdr& message) {
  cmsghdr* const rights = CMSG_FIRSTHDR(&message);
  if (rights == nullptr || socket.input.descriptors.empty()) {
    message.msg_controllen = 0;
    return;
  }
  rights->cmsg_len = CMSG_LEN(sizeof(int));
  rights->cmsg_level = SOL_SOCKET;
  rights->cmsg_type = SCM_RIGHTS;
  std::memcpy(CMSG_DATA(rights), &socket.input.descriptors.front(), sizeof(int));
  socket.input.descriptors.pop_front();
}

}  // namespace

HORA_WRAP(socket, int, int, int type, int) {
  const Socket socket{.owner = &Table().scheduler().process(),
                      .is_datagram = (type & ~(SOCK_CLOEXEC | SOCK_NONBLOCK)) == SOCK_DGRAM};
  return Table().Add({.socket = std::make_shared<Socket>(socket)});
}

HORA_WRAP(bind, int, int fd, const sockaddr* address, socklen_t bytes) {
  Table().network().Bind(*SocketOf(fd), NameOf(address, bytes));
  return 0;
}

HORA_WRAP(listen, int, int fd, int) {
  Table().network().Listen(SocketOf(fd));
  return 0;
}

HORA_WRAP(connect, int, int fd, const sockaddr* address, socklen_t bytes) {
  return Return(Table().network().Connect(SocketOf(fd), NameOf(address, bytes)));
}

HORA_WRAP(accept4, int, int fd, sockaddr*, socklen_t*, int) {
  auto& backlog = SocketOf(fd)->backlog;
  if (backlog.empty()) return Return(EAGAIN);
  const int accepted = Table().Add({.socket = backlog.front()});
  backlog.pop_front();
  return accepted;
}

HORA_WRAP(getsockname, int, int fd, sockaddr* address, socklen_t* bytes) {
  return CopyName(SocketOf(fd)->name, address, bytes);
}

HORA_WRAP(getpeername, int, int fd, sockaddr* address, socklen_t* bytes) {
  const auto socket = SocketOf(fd);
  if (socket->state != Socket::State::kConnected) return Return(ENOTCONN);
  return CopyName(socket->peer_name, address, bytes);
}

HORA_WRAP(setsockopt, int, int fd, int level, int option, const int* value, socklen_t) {
  const auto socket = SocketOf(fd);
  if (level == SOL_SOCKET && option == SO_RCVLOWAT) socket->input.low_watermark = *value;
  if (level == SOL_SOCKET && option == SO_LINGER) socket->resets_on_close = *value != 0;
  if (level == IPPROTO_TCP && option == kTcpRtoMaxMs) {
    socket->output.max_retransmission_interval = std::chrono::milliseconds(*value);
  }
  return 0;
}

HORA_WRAP(getsockopt, int, int fd, int level, int option, void* value, socklen_t* bytes) {
  const auto socket = SocketOf(fd);
  if (level == IPPROTO_TCP && option == TCP_INFO) return CopyOut(InfoOf(*socket), value, bytes);
  switch (level == SOL_SOCKET ? option : 0) {
    case SO_ERROR:
      return CopyOut(std::exchange(socket->error, 0), value, bytes);
    case SO_RCVBUF:  // Linux reports twice the usable size
      return CopyOut(static_cast<int>(2 * Table().network().window_bytes()), value, bytes);
    case SO_ACCEPTCONN:
      return CopyOut(int{socket->state == Socket::State::kListening}, value, bytes);
    case SO_PEERCRED:
      return CopyOut(ucred{socket->peer->owner->pid, geteuid(), getegid()}, value, bytes);
    default:
      return Return(ENOPROTOOPT);
  }
}

HORA_WRAP(ioctl, int, int fd, unsigned long request, int* value) {
  if (!DescriptorTable::IsSimulated(fd)) return __real_ioctl(fd, request, value);
  if (request != TIOCOUTQ) return Return(ENOTTY);
  *value = static_cast<int>(SocketOf(fd)->output.bytes.size());
  return 0;
}

HORA_WRAP(sendmsg, ssize_t, int fd, const msghdr* message, int) {
  const auto socket = SocketOf(fd);
  if (socket->error != 0) return Return(std::exchange(socket->error, 0));
  if (socket->state == Socket::State::kReset || socket->output.has_ended) return Return(EPIPE);
  const std::size_t room = Table().network().Room(*socket);
  if (room == 0) return Return(EAGAIN);
  std::string bytes;
  for (const iovec& part : std::span(message->msg_iov, message->msg_iovlen)) {
    bytes.append(static_cast<char*>(part.iov_base), std::min(part.iov_len, room - bytes.size()));
  }
  if (const cmsghdr* const rights = CMSG_FIRSTHDR(message)) {
    int passed = -1;
    std::memcpy(&passed, CMSG_DATA(rights), sizeof(passed));
    socket->peer->input.descriptors.push_back(dup(passed));
  }
  Table().network().Send(socket, bytes);
  return static_cast<ssize_t>(bytes.size());
}

HORA_WRAP(recvmsg, ssize_t, int fd, msghdr* message, int flags) {
  const auto socket = SocketOf(fd);
  const std::string& input = socket->input.bytes;
  if (input.empty()) {
    if (socket->input.has_ended) return 0;
    return Return(socket->state == Socket::State::kReset ? std::exchange(socket->error, 0)
                                                         : EAGAIN);
  }
  std::size_t bytes = 0;
  for (const iovec& part : std::span(message->msg_iov, message->msg_iovlen)) {
    bytes += input.copy(static_cast<char*>(part.iov_base), part.iov_len, bytes);
  }
  ReceiveDescriptor(*socket, *message);
  if ((flags & MSG_PEEK) == 0) Table().network().Consume(*socket, bytes);
  return static_cast<ssize_t>(bytes);
}

HORA_WRAP(send, ssize_t, int fd, void* from, std::size_t bytes, int flags) {
  iovec part{from, bytes};
  const msghdr message{.msg_iov = &part, .msg_iovlen = 1};
  return __wrap_sendmsg(fd, &message, flags);
}

HORA_WRAP(recv, ssize_t, int fd, void* into, std::size_t bytes, int flags) {
  iovec part{into, bytes};
  msghdr message{.msg_iov = &part, .msg_iovlen = 1};
  return __wrap_recvmsg(fd, &message, flags);
}

HORA_WRAP(shutdown, int, int fd, int how) {
  const auto socket = SocketOf(fd);
  if (how != SHUT_WR) socket->input.has_ended = true;
  if (how != SHUT_RD) Table().network().EndOutput(socket);
  Table().scheduler().Wake(KeyOf(socket->owner));
  return 0;
}

HORA_WRAP(close, int, int fd) {
  if (!DescriptorTable::IsSimulated(fd)) return __real_close(fd);
  Table().Close(fd);
  return 0;
}

HORA_WRAP(eventfd, int, unsigned initial, int) { return Table().Add({.counter = initial}); }

HORA_WRAP(read, ssize_t, int fd, std::uint64_t* into, std::size_t bytes) {
  if (!DescriptorTable::IsSimulated(fd)) return __real_read(fd, into, bytes);
  Table().scheduler().Preempt();
  *into = std::exchange(Table().Find(fd).counter.value(), 0);
  return *into == 0 ? Return(EAGAIN) : static_cast<ssize_t>(bytes);
}

HORA_WRAP(write, ssize_t, int fd, const void* from, std::size_t bytes) {
  Scheduler* const scheduler = Scheduler::Current();
  if (scheduler != nullptr && fd == STDERR_FILENO) {
    const std::string_view line(static_cast<const char*>(from), bytes);
    Table().log() += line;
    scheduler->Trace(line.substr(0, line.rfind('\n')));
  } else if (scheduler != nullptr && DescriptorTable::IsSimulated(fd)) {
    scheduler->Preempt();
    Table().Find(fd).counter.value() += *static_cast<const std::uint64_t*>(from);
    scheduler->Wake(KeyOf(&scheduler->process()));
  } else {
    return __real_write(fd, from, bytes);
  }
  return static_cast<ssize_t>(bytes);
}

HORA_WRAP(poll, int, pollfd* entries, nfds_t size, int timeout_ms) {
  return Table().AwaitEvents(timeout_ms, [&] {
    int count = 0;
    for (pollfd& entry : std::span(entries, size)) {
      entry.revents = static_cast<short>(entry.fd < 0 ? 0 : Table().Events(entry.fd, entry.events));
      count += entry.revents != 0 ? 1 : 0;
    }
    return count;
  });
}

HORA_WRAP(epoll_create1, int, int) {
  return Table().Add({.interests = std::map<int, epoll_event>()});
}

HORA_WRAP(epoll_ctl, int, int epoll, int operation, int fd, const epoll_event* event) {
  std::map<int, epoll_event>& interests = Table().Find(epoll).interests.value();
  if (interests.contains(fd) == (operation == EPOLL_CTL_ADD)) {
    return Return(operation == EPOLL_CTL_ADD ? EEXIST : ENOENT);
  }
  if (operation == EPOLL_CTL_DEL) {
    interests.erase(fd);
    return 0;
  }
  interests[fd] = *event;
  if (Table().Events(fd, event->events) != 0)
    Table().scheduler().Wake(KeyOf(Table().Find(fd).owner));
  return 0;
}

HORA_WRAP(epoll_wait, int, int epoll, epoll_event* into, int capacity, int timeout_ms) {
  return Table().AwaitEvents(timeout_ms, [&] {
    int count = 0;
    for (const auto& [fd, interest] : Table().Find(epoll).interests.value()) {
      const std::uint32_t events = Table().Events(fd, interest.events);
      if (events != 0 && count < capacity) into[count++] = {events, interest.data};
    }
    return count;
  });
}

// A simulated host has only the address of its route.
HORA_WRAP(getifaddrs, int, ifaddrs** first) {
  *first = nullptr;
  return 0;
}

HORA_WRAP(gethostname, int, char* name, std::size_t bytes) {
  *fmt::format_to_n(name, bytes - 1, "host{}", Table().scheduler().process().host).out = '\0';
  return 0;
}

}  // namespace hora::sim
