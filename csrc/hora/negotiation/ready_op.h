// ReadyOp: an agreed operation, as the negotiator passes it to the executor.
#pragma once

#include "hora/wire/response.h"

namespace hora {

struct TensorEntry;  // defined in queue/

struct ReadyOp {
  SharedResponse response;
  // The entry passed to Negotiator::Submit, or null if this rank takes no part because it joined.
  TensorEntry* entry = nullptr;

  const Response* operator->() const { return response.get(); }
  const Response& operator*() const { return *response; }
};

}  // namespace hora
