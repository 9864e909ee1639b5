#include "hora/collectives/plugin/plugin_communicator.h"

#include "hora/base/format.h"

namespace hora {
namespace {

hora_plugin_element ElementOf(DType dtype, ReduceOp op) {
  return {static_cast<std::uint8_t>(dtype), static_cast<std::uint8_t>(op)};
}

}  // namespace

template <class Function, class... Args>
Status PluginCommunicator::Call(std::string_view operation, Function function, Args... args) const {
  hora_plugin_error error{};
  if (function(group_, args..., &error) == 0) return Status::Ok();
  return Error(StatusCode::kPeerFailed, "{}: {} failed: {}", plugin_->name, operation,
               error.text[0] == '\0' ? "unknown error" : error.text);
}

bool PluginCommunicator::Reduces(DType dtype, ReduceOp op) const {
  return plugin_->reduces(ElementOf(dtype, op)) != 0;
}

Status PluginCommunicator::Allreduce(std::span<std::byte> buffer, DType dtype, ReduceOp op) {
  return Call("allreduce", plugin_->allreduce, buffer.data(), buffer.size() / SizeOf(dtype),
              ElementOf(dtype, op));
}

Status PluginCommunicator::Broadcast(std::span<std::byte> buffer, int root) {
  return Call("broadcast", plugin_->broadcast, buffer.data(), buffer.size(), root);
}

Status PluginCommunicator::Allgather(const std::byte* input, std::byte* output,
                                     std::span<const std::uint64_t> bytes_by_rank) {
  return Call("allgather", plugin_->allgather, input, output, bytes_by_rank.data());
}

Status PluginCommunicator::Alltoall(const std::byte* input, std::span<const std::uint64_t> bytes_to,
                                    std::byte* output, std::span<const std::uint64_t> bytes_from) {
  return Call("alltoall", plugin_->alltoall, input, bytes_to.data(), output, bytes_from.data());
}

}  // namespace hora
