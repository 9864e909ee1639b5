#include "hora/bindings/tensor/stream_sync.h"

#include <pybind11/pybind11.h>

#include <string_view>
#include <utility>

#include "hora/base/format.h"
#include "hora/bindings/python/gil.h"
#include "hora/bindings/python/thread_waits.h"
#include "hora/bindings/tensor/cuda_callbacks.h"

namespace hora::bindings {
namespace {

// Call before other CUDA calls: a call that fails during graph capture invalidates the capture.
Status CheckNotCapturing(DeviceRuntime& runtime, DeviceStream stream, std::string_view reason) {
  const Result<bool> capturing = runtime.IsCapturing(stream);
  if (!capturing) return capturing.error();
  if (!*capturing) return Status::Ok();
  return Error(StatusCode::kInvalidArgument,
               "the current stream is being captured into a CUDA graph, and {}", reason);
}

}  // namespace

DeviceStream StreamSync::stream_now() const { return CurrentStream(query_, index_); }

Result<std::shared_ptr<StreamSync>> StreamSync::Begin(DeviceContext& device, int index,
                                                      StreamQuery query, EventPool::Lease& ready) {
  if (device.index() != index) {
    const GilRelease release;
    if (Status status = device.Select(index); !status.ok()) return Fail(std::move(status));
  }
  const DeviceStream stream = CurrentStream(query, index);
  Result<std::shared_ptr<DeviceRuntime>> runtime = device.runtime();
  if (!runtime) return Fail(std::move(runtime.error()));
  constexpr std::string_view kNotInGraphs =
      "a graph cannot replay an operation that the ranks negotiate on each call. Leave it outside "
      "the capture, and capture the work before and after it as separate graphs";
  if (Status status = CheckNotCapturing(**runtime, stream, kNotInGraphs); !status.ok()) {
    return Fail(std::move(status));
  }
  Result<EventPool::Lease> mark = device.Mark(stream);
  if (!mark) return Fail(std::move(mark.error()));
  ready = std::move(*mark);
  return std::make_shared<StreamSync>(std::move(*runtime), index, query, stream);
}

Result<StreamSync::Order> StreamSync::Follow(const EventPool::Lease& event,
                                             const EventPool::Lease& known) {
  const DeviceStream current = stream_now();
  if (event != nullptr && event != known) {
    constexpr std::string_view kNotFromOutside =
        "a graph cannot wait for an operation outside of it. Wait before the capture, or after it";
    Status status = CheckNotCapturing(*runtime_, current, kNotFromOutside);
    if (status.ok()) {
      NotifyWaitObserver(/*is_start=*/true);
      status = runtime_->Wait(current, *event);
      NotifyWaitObserver(/*is_start=*/false);
    }
    if (!status.ok()) return Fail(std::move(status));
  }
  if (!(current == submitted_on_)) return Order::kElsewhere;
  is_followed_ = true;
  return Order::kOnSubmitter;
}

bool StreamSync::IsPast(const EventPool::Lease& event) const {
  // A failed device runs nothing.
  return event == nullptr || runtime_->IsDone(*event).value_or(true);
}

}  // namespace hora::bindings
