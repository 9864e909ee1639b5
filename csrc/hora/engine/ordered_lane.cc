#include "hora/engine/ordered_lane.h"

#include <string_view>
#include <utility>

#include "hora/base/format.h"

namespace hora {
namespace {

OrderedLane::Outcome Refused(Status status) {
  return {.status = std::move(status), .is_refused = true};
}

OrderedLane::Outcome NotInGraph(const CollectiveCall& call, std::string_view why) {
  return Refused(Error(StatusCode::kInvalidArgument,
                       "{} in program order cannot be captured into a CUDA graph: {}",
                       ToString(call.params.kind), why));
}

}  // namespace

OrderedLane::OrderedLane(std::unique_ptr<CollectiveBackend> host,
                         std::unique_ptr<DeviceLane> device,
                         std::shared_ptr<DeviceContext> rank_device)
    : host_(std::move(host)), device_(std::move(device)), rank_device_(std::move(rank_device)) {}

OrderedLane::Outcome OrderedLane::Run(CollectiveCall& call) {
  if (IsOnDevice(call.params)) return RunOnDevice(call);
  return {.status = host_->Execute(call)};
}

OrderedLane::Outcome OrderedLane::RunOnDevice(CollectiveCall& call) {
  Status status = rank_device_->Choose(call.params.device.index);
  if (status.code() == StatusCode::kInvalidArgument) return Refused(std::move(status));
  bool is_captured = false;
  if (status.ok()) {  // else the others have to be told, by Open
    const Result<bool> capturing = (*rank_device_->runtime())->IsCapturing(call.stream);
    if (!capturing) {
      // A lost device is the set's end; what cannot be told of this stream is the caller's affair.
      if (capturing.error().code() == StatusCode::kInternal) return {.status = capturing.error()};
      return Refused(Error(StatusCode::kInvalidArgument,
                           "{} in program order is refused: whether its stream is being captured "
                           "cannot be told: {}",
                           ToString(call.params.kind), capturing.error().message()));
    }
    is_captured = *capturing;
  }
  if (is_captured && !device_->is_open()) {
    return NotInGraph(call,
                      "it is the first one on GPU tensors, which makes what the others use: "
                      "run it once before the capture");
  }
  status = device_->Open();
  if (!device_->refusal().ok()) return Refused(device_->refusal());
  if (!status.ok()) return {.status = std::move(status)};
  CollectiveBackend& backend = device_->BackendFor(call.params);
  if (is_captured && !backend.CanBeCaptured()) {
    return NotInGraph(call,
                      "it goes through the host's memory, where no graph can wait for it: "
                      "leave it outside (the log says why it goes there)");
  }
  status = backend.Execute(call);
  if (is_captured && status.code() == StatusCode::kInvalidArgument) {
    return Refused(std::move(status));
  }
  if (status.ok()) device_->LeaveUnmarked();
  return {.status = std::move(status)};
}

}  // namespace hora
