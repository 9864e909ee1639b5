#include "hora/tensor/compression.h"

#include "hora/base/format.h"

namespace hora {

std::string ToString(const Compression& compression) {
  const CodecTraits traits = TraitsOf(compression.codec);
  std::string text(traits.label);
  if (traits.has_share) text += fmt::format(" {:.4g} %", 100 * compression.share);
  if (compression.feedback) text += " with feedback";
  if (compression.inside_hosts) text += ", also inside hosts";
  return text;
}

bool IsValid(const Compression& compression) {
  if (static_cast<int>(compression.codec) >= kCodecCount) return false;
  if (!TraitsOf(compression.codec).has_share) return compression.share == 0.0f;
  return compression.share > 0.0f && compression.share <= 0.5f;
}

bool IsCompressible(DType dtype) {
  return dtype == DType::kFloat16 || dtype == DType::kBFloat16 || dtype == DType::kFloat32;
}

}  // namespace hora
