// Error feedback: the compression residual of each tensor, kept for the next operation of its name.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "hora/base/thread_annotations.h"
namespace hora {

// Owns the residuals; untouched pages use no memory. Thread-safe. A span from Of belongs to the one
// pending operation with that name.
class ErrorFeedbackStore {
 public:
  // Returns the residual of one tensor of an operation. It is zero at first. A call with a
  // different `elements` resets it and invalidates earlier spans.
  std::span<float> Of(std::string_view name, std::uint32_t tensor, std::size_t elements);

  // Calls visit(name, tensor, residual) for every residual.
  void ForEach(const std::function<void(const std::string& name, std::uint32_t tensor,
                                        std::span<float> residual)>& visit) const;

 private:
  struct Free {
    void operator()(float* memory) const;
  };
  struct Residual {
    std::unique_ptr<float[], Free> memory;
    std::size_t elements = 0;
  };

  mutable std::mutex mutex_;
  // Keyed by operation name, then indexed by tensor.
  std::map<std::string, std::vector<Residual>, std::less<>> residuals_ HORA_GUARDED_BY(mutex_);
};

}  // namespace hora
