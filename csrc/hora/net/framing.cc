#include "hora/net/framing.h"

#include "hora/base/format.h"

namespace hora {

Status FrameReader::OversizedError(std::uint32_t length) const {
  return Error(StatusCode::kInternal, "{} of {} bytes; at most {} are allowed", error_prefix_,
               length, max_bytes_);
}

}  // namespace hora
