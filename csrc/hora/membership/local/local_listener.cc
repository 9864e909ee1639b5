#include "hora/membership/local/local_listener.h"

#include <sys/socket.h>

#include <cerrno>
#include <cstring>

#include "hora/base/format.h"
#include "hora/base/random.h"
#include "hora/net/socket/io.h"

namespace hora {

Result<LocalListener> LocalListener::Open(int ranks) {
  LocalListener listener;
  listener.name = fmt::format("hora-{:016x}{:016x}", SecureRandom(), SecureRandom());
  listener.fd = OpenAbstractSocket(listener.name, bind);
  if (!listener.fd.valid() || listen(listener.fd.get(), ranks + 16) != 0) {
    return Fail(
        Error(StatusCode::kResource, "cannot listen on a Unix socket: {}", std::strerror(errno)));
  }
  return listener;
}

}  // namespace hora
