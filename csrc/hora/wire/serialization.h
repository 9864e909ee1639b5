// Serialization of control messages with FlatBuffers. The schema is control.fbs.
#pragma once

#include <cstddef>
#include <span>
#include <vector>

#include "hora/base/result.h"
#include "hora/wire/control_message.h"
#include "hora/wire/limits.h"

namespace hora {

// Overwrites `frame`; reuse one buffer to avoid an allocation per message. Returns kResource if the
// frame would exceed kMaxFrameBytes. Thread-safe.
Status Encode(const ControlMessage& message, std::vector<std::byte>& frame);

// Verifies and parses untrusted bytes. Returns kInternal, naming the invalid field, if the frame is
// malformed. Allocates at most a small multiple of frame.size(). Thread-safe.
Result<ControlMessage> Decode(std::span<const std::byte> frame);

}  // namespace hora
