// Opens a TCP listener on one address.
#pragma once

#include <utility>

#include "hora/net/socket/tcp_socket.h"

namespace hora {

inline Result<TcpListener> ListenAt(const SocketAddress& address) {
  auto listeners = TcpListener::OpenAll({address}, {});
  if (!listeners) return Fail(listeners.error());
  return std::move(listeners->front());
}

}  // namespace hora
