// One agreed operation, as the negotiator hands it on.
#pragma once

#include "hora/wire/response.h"

namespace hora {

struct TensorEntry;  // of the queue

struct Agreed {
  SharedResponse response;
  // What this rank submitted for it, as it was passed to the negotiator; null when nothing of it is
  // pending here, or too late for this response.
  TensorEntry* entry = nullptr;

  const Response* operator->() const { return response.get(); }
  const Response& operator*() const { return *response; }
};

}  // namespace hora
