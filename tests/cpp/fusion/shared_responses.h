// Converts responses to the shared form that the fusion code takes.
#pragma once

#include <memory>
#include <vector>

#include "hora/wire/response.h"

namespace hora {

inline std::vector<SharedResponse> Share(const std::vector<Response>& responses) {
  std::vector<SharedResponse> agreed;
  for (const Response& response : responses) {
    agreed.push_back(std::make_shared<const Response>(response));
  }
  return agreed;
}

}  // namespace hora
