#include "hora/engine/lanes/error_feedback.h"

#include <cstdlib>
#include <new>

namespace hora {

void ErrorFeedbackStore::Free::operator()(float* memory) const { std::free(memory); }

std::span<float> ErrorFeedbackStore::Of(std::string_view name, std::uint32_t tensor,
                                 std::size_t elements) {
  const std::lock_guard lock(mutex_);
  auto found = errors_.find(name);
  if (found == errors_.end()) found = errors_.try_emplace(std::string(name)).first;
  if (found->second.size() <= tensor) found->second.resize(tensor + 1);
  Errors& errors = found->second[tensor];
  if (errors.elements != elements || errors.memory == nullptr) {
    errors.elements = 0;
    // The system's zeros, which cost nothing until they are written to.
    errors.memory.reset(static_cast<float*>(std::calloc(elements + 1, sizeof(float))));
    if (errors.memory == nullptr) throw std::bad_alloc();
    errors.elements = elements;
  }
  return {errors.memory.get(), elements};
}

void ErrorFeedbackStore::ForEach(
    const std::function<void(const std::string&, std::uint32_t, std::span<float>)>& visit) const {
  const std::lock_guard lock(mutex_);
  for (const auto& [name, tensors] : errors_) {
    for (std::uint32_t tensor = 0; tensor < tensors.size(); ++tensor) {
      visit(name, tensor, {tensors[tensor].memory.get(), tensors[tensor].elements});
    }
  }
}

}  // namespace hora
