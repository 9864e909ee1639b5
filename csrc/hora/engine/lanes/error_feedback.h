// Error feedback: keeps each tensor's compression residual for the next operation with that name.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstdlib>
#include <functional>
#include <map>
#include <memory>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "hora/base/mutex.h"

namespace hora {

// Owns the residuals; untouched pages use no memory. Thread-safe. Only the pending operation with
// the given name may use a span that Of() returns.
class ErrorFeedbackStore {
 public:
  // Returns the residual of one tensor of an operation, initially zero. A call with a different
  // `elements` resets the residual and invalidates earlier spans.
  std::span<float> Of(std::string_view name, std::uint32_t tensor, std::size_t elements);

  // Calls visit(name, tensor, residual) for every residual.
  void ForEach(const std::function<void(const std::string& name, std::uint32_t tensor,
                                        std::span<float> residual)>& visit) const;

  // Frees the residuals of the operations whose name has the prefix, and invalidates their spans.
  void Free(std::string_view prefix);

  // The residuals of one operation, by tensor. The operation must not be pending in the two calls.
  using Snapshot = std::vector<std::vector<float>>;
  void Save(std::string_view name, Snapshot& snapshot) const;  // reuses the snapshot's memory
  void Restore(const std::string& name, const Snapshot& snapshot);

 private:
  struct Residual {
    std::unique_ptr<float[], void (*)(void*)> memory{nullptr, std::free};
    std::size_t elements = 0;
  };

  mutable Mutex mutex_;
  // Keyed by operation name, then indexed by tensor.
  std::map<std::string, std::vector<Residual>, std::less<>> residuals_ HORA_GUARDED_BY(mutex_);
};

}  // namespace hora
