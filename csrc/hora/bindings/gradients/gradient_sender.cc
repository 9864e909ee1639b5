#include "hora/bindings/gradients/gradient_sender.h"

#include <algorithm>
#include <utility>

#include "hora/bindings/ops/engine_registry.h"
#include "hora/bindings/ops/submit.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/tensor/torch_callbacks.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

py::object ExceptionOf(const Status& status) {
  try {
    Raise(status);
  } catch (const py::error_already_set& error) {
    return error.value();
  }
}

std::shared_ptr<ProcessSet> SetOrNull(int id) {
  if (!HasEngine()) return nullptr;
  Result<std::shared_ptr<ProcessSet>> found = CurrentEngine()->Find(id);
  return found ? std::move(*found) : nullptr;
}

struct MemoryUser {
  AddressRange range;
  bool is_own = false;
  std::size_t index = 0;

  auto operator<=>(const MemoryUser&) const = default;
};

void AppendUsers(const GradientRecords& records, bool is_own, std::vector<MemoryUser>& users) {
  for (std::size_t index = 0; index < records.size(); ++index) {
    const AddressRange range = AddressesOf(GradientOf(records.parameter(index)));
    if (range.begin != range.end) users.push_back({range, is_own, index});
  }
}

}  // namespace

GradientSender::GradientSender(std::shared_ptr<GradientRecords> records, Options options,
                               GradientQueries queries)
    : records_(std::move(records)), options_(std::move(options)), queries_(std::move(queries)) {}

void GradientSender::SetRoute(std::size_t index, std::string key, bool is_direct, Overlap overlap) {
  if (index == slots_.size()) slots_.emplace_back();
  Slot& slot = slots_.at(index);
  slot.key = std::move(key);
  slot.is_direct = is_direct;
  slot.overlap = overlap;
}

bool GradientSender::SendFromHook(std::size_t index) {
  // Flush needs the set even if the caller submits all gradients.
  return FindSet() && !IsSent(index) && Submit(index, overlap(index));
}

bool GradientSender::SendRemaining() {
  if (!FindSet()) return false;
  const BucketScope buckets(true);
  bool is_complete = true;
  for (std::size_t index = 0; index < slots_.size(); ++index) {
    if (IsSent(index) || !RequiresGrad(records_->parameter(index))) continue;
    if (!Submit(index, Overlap::kNone)) is_complete = false;
  }
  set_->ReleaseBucket();
  return is_complete;
}

py::object GradientSender::Take(std::size_t index, Overlap overlap) {
  const py::object gradient = GradientOf(records_->parameter(index));
  // A member of a group belongs to the script until the whole group is ready.
  if (overlap == Overlap::kInPlace) {
    records_->RecordReady(index, gradient, records_->is_in_view(index));
  }
  Slot& slot = slots_.at(index);
  slot.set = set_;
  slot.flight = Prepare(index, gradient, overlap);
  slot.copy.Finish();
  slot.state = State::kInFlight;
  return slot.flight.operand;
}

void GradientSender::Flush() {
  if (set_ == nullptr) return;
  set_->ReleaseBucket();
  set_->Flush();
}

void GradientSender::Separate(const std::vector<std::shared_ptr<GradientRecords>>& others) {
  std::vector<MemoryUser> users;
  users.reserve(slots_.size());
  AppendUsers(*records_, /*is_own=*/true, users);
  for (const auto& other : others) AppendUsers(*other, /*is_own=*/false, users);
  std::ranges::sort(users);
  const auto give_new_memory = [&](const MemoryUser& user) {
    const py::object& parameter = records_->parameter(user.index);
    SetGradient(parameter, GradientOf(parameter).attr("clone")());
  };
  MemoryUser last;  // of the earlier gradients that keep their memory, the one that ends last
  for (const MemoryUser& user : users) {
    const bool overlaps = user.range.begin < last.range.end;
    if (overlaps && user.is_own) {
      give_new_memory(user);
    } else if (overlaps && last.is_own) {
      give_new_memory(std::exchange(last, user));
    } else if (user.range.end > last.range.end) {
      last = user;
    }
  }
}

GradientSender::Indices GradientSender::Copies() const {
  Indices copies;
  for (std::size_t index = 0; index < slots_.size(); ++index) {
    if (slots_[index].has_copy_in_flight()) copies.push_back(index);
  }
  return copies;
}

GradientSender::Indices GradientSender::LostCopies() const {
  const std::shared_ptr<ProcessSet> current = SetOrNull(options_.process_set);
  Indices lost = Copies();
  std::erase_if(lost, [&](std::size_t index) { return slots_[index].set == current; });
  return lost;
}

GradientSender::Indices GradientSender::Changed(Overlap overlap) {
  Indices changed;
  for (std::size_t index = 0; index < slots_.size(); ++index) {
    Slot& slot = slots_[index];
    if (slot.state != State::kInFlight || slot.flight.overlap != overlap) continue;
    const py::object gradient = GradientOf(records_->parameter(index));
    const bool is_same =
        records_->IsUnmodified(index) &&
        (overlap == Overlap::kCopy ? slot.copy.Matches(gradient, queries_)
                                   : AddressesOf(gradient) == slot.flight.addresses);
    if (!is_same) changed.push_back(index);
  }
  return changed;
}

py::dict GradientSender::Deliver(const std::optional<Indices>& indices) {
  py::dict errors;
  py::list reduced;
  DeviceEvent followed;
  // The last parameters are usually sent first, and get their results while others are in flight.
  for (std::size_t left = indices ? indices->size() : slots_.size(); left > 0; --left) {
    const std::size_t index = indices ? (*indices)[left - 1] : left - 1;
    Slot& slot = slots_.at(index);
    if (slot.state != State::kInFlight) continue;
    Wait(slot, followed);
    if (slot.handle && !slot.handle->handle().status().ok()) {
      errors[py::int_(index)] = ExceptionOf(slot.handle->handle().status());
    }
    if (const py::object gradient = GradientOf(records_->parameter(index)); !gradient.is_none()) {
      WriteResult(slot, gradient);
      reduced.append(gradient);
    }
    EndFlight(slot, State::kDelivered);
    records_->Release(index);
  }
  // A gradient that stays in flight may share its version counter with these.
  if (!indices) MarkChanged(reduced.ptr(), /*is_group=*/true);
  return errors;
}

void GradientSender::Discard(const Indices& indices) {
  DeviceEvent followed;
  for (const std::size_t index : indices) {
    Slot& slot = slots_.at(index);
    Wait(slot, followed);
    EndFlight(slot, State::kUnsent);
  }
}

void GradientSender::Reset() {
  for (Slot& slot : slots_) {
    if (slot.has_copy_in_flight()) continue;
    if (slot.overlap != Overlap::kCopy) slot.copy.Free();
    EndFlight(slot, State::kUnsent);
  }
  set_.reset();
}

// Returns false if the process set does not exist.
bool GradientSender::FindSet() {
  if (set_ == nullptr) set_ = SetOrNull(options_.process_set);
  return set_ != nullptr;
}

bool GradientSender::Submit(std::size_t index, Overlap overlap) {
  Slot& slot = slots_.at(index);
  if (!slot.is_direct) return false;
  const py::object gradient = GradientOf(records_->parameter(index));
  std::optional<TensorView> memory = PlainMemory(gradient);
  // The script may have moved the parameter to a GPU since SetRoute.
  if (!memory || (overlap == Overlap::kCopy && memory->device.type != DeviceType::kCpu)) {
    return false;
  }
  Flight flight = Prepare(index, gradient, overlap);
  if (overlap == Overlap::kCopy || flight.is_clone) memory = PlainMemory(flight.operand).value();
  TensorEntry entry;
  entry.request.name = slot.key;
  entry.request.params = options_.params;
  entry.input = *memory;
  entry.output = std::move(*memory);
  entry.write_input = slot.copy.Defer(records_->parameter(index), queries_);
  Result<Submission> submission = SubmitOperation(
      *set_, std::move(entry),
      {.options = options_, .operand = flight.operand, .will_wait = overlap == Overlap::kNone});
  if (!submission) return false;  // Python submits the gradient again and raises the error
  slot.handle.emplace(set_, std::move(submission->handle), flight.operand, py::none(),
                      std::move(submission->stream_sync));
  slot.set = set_;
  slot.flight = std::move(flight);
  slot.state = State::kInFlight;
  return true;
}

GradientSender::Flight GradientSender::Prepare(std::size_t index, const py::object& gradient,
                                               Overlap overlap) {
  Flight flight{.overlap = overlap};
  switch (overlap) {
    case Overlap::kNone:
      flight.operand = gradient;
      break;
    case Overlap::kCopy:
      flight.operand = slots_[index].copy.Begin(gradient, queries_);
      break;
    case Overlap::kInPlace:
      flight.addresses = AddressesOf(gradient);
      // The rest of the backward pass may still read the memory through the other tensor.
      flight.is_clone = flight.addresses != AddressRange{} && !records_->is_in_view(index) &&
                        queries_.has_aliases(gradient).cast<bool>();
      flight.operand = flight.is_clone ? gradient.attr("clone")() : AliasOf(gradient);
      break;
  }
  return flight;
}

// `followed` is an event that the stream already waits for: the gradients of a batch share one.
void GradientSender::Wait(Slot& slot, DeviceEvent& followed) {
  if (!slot.handle) return;
  WaitUntilDone(*slot.set, slot.handle->handle());
  followed = slot.handle->FollowOnStream(followed);
}

// The result of a sparse gradient is a new tensor, which the caller assigns.
void GradientSender::WriteResult(Slot& slot, py::handle gradient) {
  if (slot.flight.is_clone) {
    AliasOf(gradient).attr("copy_")(slot.flight.operand);
  } else if (slot.flight.overlap == Overlap::kCopy && !IsSparse(gradient)) {
    slot.copy.Deliver(gradient);
  }
}

void GradientSender::EndFlight(Slot& slot, State state) {
  slot.copy.Finish();
  slot.handle.reset();
  slot.set.reset();
  slot.flight = {};
  slot.state = state;
}

}  // namespace hora::bindings
