#include "hora/control/network_link.h"

#include "hora/control/framing.h"

namespace hora {

Status NetworkLink::Send(std::span<const std::byte> frame, bool /*urgent*/) {
  if (Status status = CheckFrame(frame, name_); !status.ok()) return status;
  messages_.Send({frame.begin(), frame.end()});
  return Status::Ok();
}

bool NetworkLink::IsDrained() {
  messages_.Poll();
  return messages_.unsent() == 0;
}

}  // namespace hora
