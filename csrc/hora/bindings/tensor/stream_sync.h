// Synchronization between the caller's CUDA streams and the engine's stream for one operation.
#pragma once

#include <memory>
#include <utility>

#include "hora/base/result.h"
#include "hora/bindings/tensor/tensor_access.h"
#include "hora/cuda/device_memory.h"
#include "hora/engine/resources/device_context.h"

namespace hora::bindings {

// Remembers the stream that was current at submission. All methods require the GIL, never wait for
// the device, and propagate PyTorch's exceptions.
class StreamSync {
 public:
  // Selects GPU `index` for this rank and records `ready`, the event that the operation waits for,
  // on the current stream. Fails like DeviceContext, or with kInvalidArgument if the stream is
  // being captured into a graph. Releases the GIL while it loads the driver, once per process.
  static Result<std::shared_ptr<StreamSync>> Begin(DeviceContext& device, int index,
                                                   StreamQuery query, EventPool::Lease& ready);

  StreamSync(std::shared_ptr<DeviceRuntime> runtime, int index, StreamQuery query,
             DeviceStream stream)
      : runtime_(std::move(runtime)), index_(index), query_(query), submitted_on_(stream) {}

  enum class Order { kOnSubmitter, kElsewhere };
  // Makes the current stream wait for `event`, unless `event` is null or equals `known`, an event
  // that the stream already waits for. `known` is a lease, because the pool gives a released event
  // to another operation. Fails with kInvalidArgument during graph capture.
  Result<Order> Follow(const EventPool::Lease& event, const EventPool::Lease& known = nullptr);
  // Returns true once Follow has been called on the submitting stream.
  bool is_followed() const { return is_followed_; }

  // Returns true if the event has completed or the device has failed.
  bool IsPast(const EventPool::Lease& event) const;

  int index() const { return index_; }
  DeviceStream stream_now() const;
  bool is_on_submitter() const { return stream_now() == submitted_on_; }
  DeviceRuntime& runtime() const { return *runtime_; }

 private:
  const std::shared_ptr<DeviceRuntime> runtime_;
  const int index_;
  const StreamQuery query_;
  const DeviceStream submitted_on_;
  bool is_followed_ = false;
};

}  // namespace hora::bindings
