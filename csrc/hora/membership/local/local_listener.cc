#include "hora/membership/local/local_listener.h"

#include <sys/socket.h>
#include <sys/un.h>

#include <cerrno>
#include <cstddef>
#include <cstring>

#include "hora/base/format.h"
#include "hora/base/random.h"

namespace hora {

Result<LocalListener> LocalListener::Open(int ranks) {
  LocalListener listener;
  listener.name = fmt::format("hora-{:016x}{:016x}", SecureRandom(), SecureRandom());
  listener.fd = UniqueFd(socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0));
  sockaddr_un address{};
  address.sun_family = AF_UNIX;
  std::memcpy(address.sun_path + 1, listener.name.data(), listener.name.size());
  const auto bytes = offsetof(sockaddr_un, sun_path) + 1 + listener.name.size();
  if (!listener.fd.valid() ||
      bind(listener.fd.get(), reinterpret_cast<const sockaddr*>(&address),
           static_cast<socklen_t>(bytes)) != 0 ||
      listen(listener.fd.get(), ranks + 16) != 0) {
    return Fail(
        Error(StatusCode::kResource, "cannot listen on a Unix socket: {}", std::strerror(errno)));
  }
  return listener;
}

}  // namespace hora
