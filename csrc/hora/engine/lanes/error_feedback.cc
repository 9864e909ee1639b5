#include "hora/engine/lanes/error_feedback.h"

#include <algorithm>
#include <cstdlib>
#include <new>

namespace hora {

std::span<float> ErrorFeedbackStore::Of(std::string_view name, std::uint32_t tensor,
                                        std::size_t elements) {
  const MutexLock lock(mutex_);
  auto found = residuals_.find(name);
  if (found == residuals_.end()) found = residuals_.try_emplace(std::string(name)).first;
  if (found->second.size() <= tensor) found->second.resize(tensor + 1);
  Residual& residual = found->second[tensor];
  if (residual.elements != elements || residual.memory == nullptr) {
    residual.elements = 0;
    // calloc's zero pages use no physical memory until they are written.
    residual.memory.reset(static_cast<float*>(std::calloc(elements + 1, sizeof(float))));
    if (residual.memory == nullptr) throw std::bad_alloc();
    residual.elements = elements;
  }
  return {residual.memory.get(), elements};
}

void ErrorFeedbackStore::ForEach(
    const std::function<void(const std::string&, std::uint32_t, std::span<float>)>& visit) const {
  const MutexLock lock(mutex_);
  for (const auto& [name, tensors] : residuals_) {
    for (std::uint32_t tensor = 0; tensor < tensors.size(); ++tensor) {
      visit(name, tensor, {tensors[tensor].memory.get(), tensors[tensor].elements});
    }
  }
}

void ErrorFeedbackStore::Free(std::string_view prefix) {
  const MutexLock lock(mutex_);
  for (auto& [name, tensors] : residuals_) {
    if (name.starts_with(prefix)) tensors = std::vector<Residual>(tensors.size());
  }
}

void ErrorFeedbackStore::Save(std::string_view name, Snapshot& snapshot) const {
  const MutexLock lock(mutex_);
  const auto found = residuals_.find(name);
  snapshot.resize(found == residuals_.end() ? 0 : found->second.size());
  for (std::size_t tensor = 0; tensor < snapshot.size(); ++tensor) {
    const Residual& residual = found->second[tensor];
    snapshot[tensor].assign(residual.memory.get(), residual.memory.get() + residual.elements);
  }
}

void ErrorFeedbackStore::Restore(const std::string& name, const Snapshot& snapshot) {
  {
    const MutexLock lock(mutex_);
    residuals_.erase(name);
  }
  for (std::uint32_t tensor = 0; tensor < snapshot.size(); ++tensor) {
    std::ranges::copy(snapshot[tensor], Of(name, tensor, snapshot[tensor].size()).begin());
  }
}

}  // namespace hora
