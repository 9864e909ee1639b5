// Resets of the loopback connections between the ranks of one process.
#pragma once

#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <vector>

#include "hora/net/socket/tcp_socket.h"
#include "support/random.h"

namespace hora {

// Resets one of the connections of this process, which discards the bytes that it has not sent.
inline void ResetAConnection(Random& random) {
  std::vector<int> connected;
  for (int fd = 3; fd < 256; ++fd) {
    if (PeerName(fd).starts_with("127.")) connected.push_back(fd);
  }
  const sockaddr none{.sa_family = AF_UNSPEC};
  if (connected.empty()) return;
  // ThreadSanitizer takes connect() for the creation of a descriptor, which its owner is using.
  syscall(SYS_connect, connected[random() % connected.size()], &none, sizeof(none));
}

}  // namespace hora
