#include "hora/bindings/c10d/messages.h"

#include <memory>
#include <span>
#include <utility>

#include "hora/base/format.h"
#include "hora/bindings/c10d/flight_recorder.h"
#include "hora/bindings/engine_registry.h"
#include "hora/bindings/ops/handle_object.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/tensor/tensor_access.h"

namespace hora::bindings::c10d {

namespace py = pybind11;

py::object StartMessage(const Message& message, int process_set) {
  const auto& [is_send, tensor, peer, tag] = message;
  TensorView view;
  if (!ReadTensor(tensor, view) || view.device.type != DeviceType::kCpu) {
    throw py::type_error("send and receive require a dense CPU tensor");
  }
  Result<std::shared_ptr<ProcessSet>> set = FindSet(process_set);
  if (!set) Raise(set.error());
  auto handle = std::make_shared<Handle>(
      fmt::format("{} rank {}, tag {}", is_send ? "send to" : "receive from", peer, tag));
  RaiseIfError(is_send ? (*set)->Send(peer, tag, view.bytes(), handle)
                       : (*set)->Receive(peer, tag, view.bytes(), handle));
  if (process_set >= kFirstGroup && tag >= 0) {  // hora's own messages have negative tags
    FlightRecorder& recorder = FlightRecorder::Instance();
    const std::span tensors(&view, 1);
    recorder.Add({.group = process_set,
                  .name = is_send ? "send" : "recv",
                  .number = recorder.NextMessageNumber(process_set),
                  .peer = peer,
                  .message = handle},
                 tensors, tensors);
  }
  return MakeHandle(BoundHandle(std::move(*set), std::move(handle),
                                py::reinterpret_borrow<py::object>(tensor), py::none()),
                    py::none(), /*is_profiled=*/false);
}

}  // namespace hora::bindings::c10d
