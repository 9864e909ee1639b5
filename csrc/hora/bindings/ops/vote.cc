#include "hora/bindings/ops/vote.h"

#include <cstddef>
#include <cstdint>
#include <memory>
#include <utility>

#include "hora/bindings/ops/engine_registry.h"
#include "hora/bindings/ops/submit.h"
#include "hora/bindings/python/exceptions.h"

namespace hora::bindings {

Vote::Vote(std::string name, std::string_view bits, const Options& options)
    : memory_(nullptr, 8 * bits.size() * sizeof(float)),
      values_(reinterpret_cast<float*>(PyByteArray_AS_STRING(memory_.ptr())), 8 * bits.size()) {
  for (std::size_t at = 0; at < values_.size(); ++at) values_[at] = (bits[at / 8] >> at % 8) & 1;
  TensorEntry entry;
  entry.request.name = std::move(name);
  entry.request.params = options.params;
  entry.input = entry.output = {.data = std::as_writable_bytes(values_).data(),
                                .dtype = DType::kFloat32,
                                .shape = {static_cast<std::int64_t>(values_.size())}};
  std::shared_ptr<ProcessSet> set = SetOrRaise(options.process_set);
  Result<Submission> submission =
      SubmitOperation(*set, std::move(entry), {.options = options, .will_wait = true});
  if (!submission) Raise(submission.error());
  handle_.emplace(std::move(set), std::move(submission->handle), memory_, pybind11::none());
}

pybind11::bytes Vote::Wait() {
  handle_->Wait(std::nullopt);
  std::string bits(values_.size() / 8, '\0');
  for (std::size_t at = 0; at < values_.size(); ++at) bits[at / 8] |= (values_[at] > 0) << at % 8;
  return bits;
}

}  // namespace hora::bindings
