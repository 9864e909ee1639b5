// What compression has lost of each tensor, until the next one of its name.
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

namespace hora {

// Owns the memory, of which only what has been written to takes up room. Any thread; what Of has
// returned is for the operation of that name, of which there is one at a time.
class ErrorFeedbackStore {
 public:
  // For `elements` numbers of one tensor of an operation; zeros at first, and when their number has
  // changed. Valid until then, or until it is set.
  std::span<float> Of(std::string_view name, std::uint32_t tensor, std::size_t elements);

  // Calls visit(name, tensor, errors) for all there are.
  void ForEach(const std::function<void(const std::string& name, std::uint32_t tensor,
                                        std::span<float> errors)>& visit) const;

 private:
  struct Free {
    void operator()(float* memory) const;
  };
  struct Errors {
    std::unique_ptr<float[], Free> memory;
    std::size_t elements = 0;
  };

  mutable std::mutex mutex_;
  std::map<std::string, std::vector<Errors>, std::less<>> errors_;  // mutex_; by tensor
};

}  // namespace hora
