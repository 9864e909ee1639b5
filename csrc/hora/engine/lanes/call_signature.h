// The hash by which the ranks of a torch.distributed group recognize equal calls.
#pragma once

#include <bit>
#include <cstddef>
#include <cstdint>

#include "hora/base/hash.h"
#include "hora/wire/request.h"

namespace hora {

// Hashes the fields that the negotiator compares.
inline std::uint64_t HashOfParams(const OpParams& params) {
  std::uint64_t hash = HashCombine(0, params.call);
  const auto add = [&hash](auto value) {
    hash = HashCombine(hash, static_cast<std::uint64_t>(value));
  };
  add(params.kind);
  add(params.reduce_op);
  add(params.root_rank);
  add(std::bit_cast<std::uint64_t>(params.prescale + 0.0));  // the sum turns -0 into 0
  for (std::size_t tensor = 0; tensor < params.tensor_count(); ++tensor) {
    add(params.dtype_of(tensor));
    add(params.shape_of(tensor).num_elements());
  }
  return hash;
}

}  // namespace hora
