#include "hora/tensor/op_kind.h"

namespace hora {

std::string_view ToString(OpKind kind) {
  const std::string_view name = TraitsOf(kind).name;
  return name.empty() ? "unknown operation" : name;
}

}  // namespace hora
