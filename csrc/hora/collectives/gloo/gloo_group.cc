#include "hora/collectives/gloo/gloo_group.h"

#include <gloo/allgatherv.h>
#include <gloo/allreduce.h>
#include <gloo/alltoallv.h>
#include <gloo/broadcast.h>
#include <gloo/config.h>

#include <string>
#include <vector>

#include "hora/collectives/gloo/transport.h"

namespace hora::gloo_plugin {
namespace {

// Up to this size, the BCUBE (halving-doubling) algorithm is faster than the ring.
constexpr std::uint64_t kSmallBytes = 64u << 10;

}  // namespace

plugin::Description GlooGroup::Describe() {
  constexpr int kVersion[] = {GLOO_VERSION_MAJOR, GLOO_VERSION_MINOR, GLOO_VERSION_PATCH};
  return {.text = "Gloo " + std::to_string(kVersion[0]) + "." + std::to_string(kVersion[1]) + "." +
                  std::to_string(kVersion[2]) + " over hora's connections",
          .unavailable_reason = ""};
}

bool GlooGroup::Reduces(hora_plugin_element element) noexcept {
  return ReductionFor(element).apply != nullptr;
}

GlooGroup::GlooGroup(const hora_plugin_group& group) : context_(ContextOverLinks(group)) {}

void GlooGroup::Allreduce(void* buffer, std::uint64_t count, hora_plugin_element element) {
  const Reduction reduction = ReductionFor(element);
  const std::size_t bytes = reduction.element_bytes;
  gloo::AllreduceOptions options(context_);
  // Gloo needs the element size to split the buffer at element boundaries.
  const auto set_output = [&]<class T>(T* elements) { options.setOutput(elements, count); };
  if (bytes == 1) set_output(static_cast<std::uint8_t*>(buffer));
  if (bytes == 4) set_output(static_cast<std::uint32_t*>(buffer));
  if (bytes == 8) set_output(static_cast<std::uint64_t*>(buffer));
  options.setReduceFunction(reduction.apply);
  using Algorithm = gloo::AllreduceOptions::Algorithm;
  options.setAlgorithm(bytes * count <= kSmallBytes ? Algorithm::BCUBE : Algorithm::RING);
  gloo::allreduce(options);
}

void GlooGroup::Broadcast(void* buffer, std::uint64_t bytes, int root) {
  gloo::BroadcastOptions options(context_);
  options.setOutput(static_cast<std::uint8_t*>(buffer), bytes);
  options.setRoot(root);
  gloo::broadcast(options);
}

void GlooGroup::Allgather(const void* input, void* output, const std::uint64_t* bytes_by_rank) {
  gloo::AllgathervOptions options(context_);
  const auto own = bytes_by_rank[context_->rank];
  // Gloo takes a non-const input pointer but only reads from it.
  options.setInput(static_cast<std::uint8_t*>(const_cast<void*>(input)), own);
  options.setOutput(static_cast<std::uint8_t*>(output),
                    std::vector<std::size_t>(bytes_by_rank, bytes_by_rank + size()));
  gloo::allgatherv(options);
}

void GlooGroup::Alltoall(const void* input, const std::uint64_t* bytes_to, void* output,
                         const std::uint64_t* bytes_from) {
  gloo::AlltoallvOptions options(context_);
  options.setInput(static_cast<std::uint8_t*>(const_cast<void*>(input)),
                   std::vector<std::int64_t>(bytes_to, bytes_to + size()));
  options.setOutput(static_cast<std::uint8_t*>(output),
                    std::vector<std::int64_t>(bytes_from, bytes_from + size()));
  gloo::alltoallv(options);
}

}  // namespace hora::gloo_plugin
