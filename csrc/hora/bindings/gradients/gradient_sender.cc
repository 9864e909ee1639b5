#include "hora/bindings/gradients/gradient_sender.h"

#include <pybind11/stl.h>

#include <algorithm>
#include <utility>

#include "hora/bindings/ops/engine_registry.h"
#include "hora/bindings/ops/submit.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/tensor/torch_callbacks.h"
#include "hora/engine/progress_loop.h"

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

void GradientSender::SetBuckets(std::vector<std::pair<std::string, Indices>> buckets) {
  buckets_.clear();
  for (Slot& slot : slots_) slot.bucket.reset();
  for (auto& [key, members] : buckets) {
    for (const std::size_t index : members) slots_.at(index).bucket = buckets_.size();
    buckets_.push_back({std::move(key), std::move(members)});
  }
}

bool GradientSender::SendFromHook(std::size_t index) {
  Slot& slot = slots_.at(index);
  slot.has_hook_run = true;
  if (MayHold(slot) && FindSet()) {
    held_.push_back(index);
    held_bytes_ += *slot.cpu_bytes;
    if (held_bytes_ >= kMinBatchBytes) SubmitHeld(slot.overlap);
    return true;
  }
  if (slot.overlap == Overlap::kInPlace) hook_streams_.Add(GradientOf(records_->parameter(index)));
  // Flush needs the set even if the caller submits all gradients.
  const bool has_set = FindSet();
  if (!slot.bucket) return has_set && Submit(slot.key, {&index, 1}, slot.overlap);
  Bucket& bucket = buckets_[*slot.bucket];
  if (!IsComplete(bucket)) return true;
  if (!has_set || slot.overlap != Overlap::kInPlace) return false;
  JoinHookStreams();
  return Submit(bucket.key, bucket.members, slot.overlap);
}

void GradientSender::SetHolding(bool is_holding) {
  is_holding_ = is_holding;
  if (!is_holding) SubmitHeld(Overlap::kInPlace);
}

bool GradientSender::SendRemaining() {
  if (!FindSet()) return false;
  bool is_complete = true;
  for (std::size_t index = 0; index < slots_.size(); ++index) {
    if (IsSent(index) || !RequiresGrad(records_->parameter(index))) continue;
    const Slot& slot = slots_[index];
    if (slot.bucket || !Submit(slot.key, {&index, 1}, Overlap::kNone)) is_complete = false;
  }
  return is_complete;
}

py::list GradientSender::Take(const Indices& indices, Overlap overlap) {
  if (overlap != Overlap::kCopy) JoinHookStreams();
  std::vector<Flight> flights = Prepare(indices, overlap);
  py::list operands;
  for (std::size_t i = 0; i < indices.size(); ++i) {
    Slot& slot = slots_.at(indices[i]);
    slot.set = set_;
    slot.flight = std::move(flights[i]);
    slot.copy.Finish();
    slot.state = State::kInFlight;
    operands.append(slot.flight.operand);
  }
  return operands;
}

void GradientSender::Flush() {
  if (set_ != nullptr) set_->Flush();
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

GradientSender::Indices GradientSender::Sent() const {
  Indices sent;
  for (std::size_t index = 0; index < slots_.size(); ++index) {
    if (IsSent(index)) sent.push_back(index);
  }
  return sent;
}

py::list GradientSender::Multiplied(const std::optional<Indices>& indices) const {
  py::list aliases;
  for (const std::size_t index : indices ? *indices : Sent()) {
    if (!slots_.at(index).flight.is_multiplied) continue;
    const py::object gradient = GradientOf(records_->parameter(index));
    if (!gradient.is_none()) aliases.append(AliasOf(gradient));
  }
  return aliases;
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
  py::list cloned;
  py::list clones;
  EventPool::Lease followed;
  // The last parameters are usually sent first, and get their results while others are in flight.
  for (std::size_t left = indices ? indices->size() : slots_.size(); left > 0; --left) {
    const std::size_t index = indices ? (*indices)[left - 1] : left - 1;
    Slot& slot = slots_.at(index);
    if (slot.state != State::kInFlight) continue;
    Wait(slot, followed);
    const Status& status = slot.handle ? slot.handle->handle().status() : slot.flight.rejection;
    if (!status.ok()) errors[py::int_(index)] = ExceptionOf(status);
    if (const py::object gradient = GradientOf(records_->parameter(index)); !gradient.is_none()) {
      if (slot.flight.is_clone) {
        cloned.append(AliasOf(gradient));
        clones.append(slot.flight.operand);
      } else if (slot.flight.overlap == Overlap::kCopy && !IsSparse(gradient)) {
        slot.copy.Deliver(gradient);  // the caller assigns a sparse result, which is a new tensor
      }
      reduced.append(gradient);
    }
    EndFlight(slot, State::kDelivered);
    records_->Release(index);
  }
  if (!clones.empty()) queries_.copy_all(cloned, clones);
  // A gradient that stays in flight may share its version counter with these.
  if (!indices) MarkChanged(reduced.ptr(), /*is_group=*/true);
  return errors;
}

void GradientSender::Discard(const Indices& indices) {
  EventPool::Lease followed;
  for (const std::size_t index : indices) {
    Slot& slot = slots_.at(index);
    Wait(slot, followed);
    EndFlight(slot, State::kUnsent);
  }
}

void GradientSender::Reset() {
  hook_streams_.Clear();
  is_holding_ = false;
  held_.clear();
  held_bytes_ = 0;
  for (Bucket& bucket : buckets_) bucket.ready = 0;
  for (Slot& slot : slots_) {
    slot.has_hook_run = false;
    if (slot.has_copy_in_flight()) continue;
    if (slot.overlap != Overlap::kCopy) slot.copy.Free();
    EndFlight(slot, State::kUnsent);
  }
  set_.reset();
}

std::pair<std::uint32_t, GradientSender::Indices> GradientSender::Checksum(
    const py::list& names, const py::object& of_gradient) const {
  const std::shared_ptr<ProcessSet> set = SetOrNull(options_.process_set);
  return records_->Checksum(names, of_gradient, set == nullptr ? nullptr : set->threads());
}

// Returns false if the process set does not exist.
bool GradientSender::FindSet() {
  if (set_ == nullptr) set_ = SetOrNull(options_.process_set);
  return set_ != nullptr;
}

bool GradientSender::MayHold(const Slot& slot) const {
  const bool has_factor = !is_weighted_ || factor_;
  return is_holding_ && has_factor && slot.cpu_bytes && slot.is_direct && !slot.bucket;
}

// The caller finds a gradient that cannot be submitted here among the remaining ones.
void GradientSender::SubmitHeld(Overlap overlap) {
  held_bytes_ = 0;
  for (const std::size_t index : std::exchange(held_, {})) {
    if (!Submit(slots_[index].key, {&index, 1}, overlap)) slots_[index].cpu_bytes.reset();
  }
}

bool GradientSender::IsComplete(Bucket& bucket) const {
  for (; bucket.ready < bucket.members.size(); ++bucket.ready) {
    if (!slots_[bucket.members[bucket.ready]].has_hook_run) return false;
  }
  return true;
}

// Submits one CPU gradient, or the members of one bucket.
bool GradientSender::Submit(const std::string& key, std::span<const std::size_t> indices,
                            Overlap overlap) {
  if (is_weighted_ && (!factor_ || overlap == Overlap::kCopy)) return false;
  const bool is_bucket = slots_.at(indices.front()).bucket.has_value();
  const Layouts layouts = keeps_layouts_ ? Layouts::kRowMajorOrChannelsLast : Layouts::kRowMajor;
  std::vector<TensorView> memories;
  for (const std::size_t index : indices) {
    if (!slots_[index].is_direct || IsSent(index)) return false;
    std::optional<TensorView> memory = PlainMemory(GradientOf(records_->parameter(index)), layouts);
    if (!memory) return false;
    // The ranks may not have agreed on buckets since the parameter moved to or from a GPU.
    if ((memory->device.type == DeviceType::kCpu) == is_bucket) return false;
    memories.push_back(std::move(*memory));
  }
  std::vector<Flight> flights = Prepare(indices, overlap);
  TensorEntry entry;
  entry.request.name = key;
  entry.request.params = options_.params;
  if (is_bucket) entry.request.params.call = kBucketCall;
  for (std::size_t i = 0; i < indices.size(); ++i) {
    TensorView& memory = memories[i];
    if (overlap == Overlap::kCopy || flights[i].is_clone) {
      memory = PlainMemory(flights[i].operand, layouts).value();
    }
    if (i == 0) {
      entry.input = entry.output = memory;
    } else {
      entry.request.params.rest.push_back({memory.dtype, memory.shape});
      entry.rest.push_back({memory, memory});
    }
  }
  if (is_weighted_) {
    Multiply(flights);
    const TensorView empty{
        .dtype = memories.back().dtype, .device = memories.back().device, .shape = {0}};
    entry.request.params.rest.push_back({empty.dtype, empty.shape});
    entry.rest.push_back({empty, empty});
  }
  entry.write_input =
      slots_[indices.front()].copy.Defer(records_->parameter(indices.front()), queries_);
  const SubmitArgs args{.options = options_,
                        .operand = flights.front().operand,
                        .will_wait = overlap == Overlap::kNone,
                        .expects_more = overlap != Overlap::kNone && !is_bucket};
  const Result<Submission> submission = SubmitOperation(*set_, std::move(entry), args);
  if (!submission && !is_weighted_) return false;  // Python submits again, and raises the error
  for (std::size_t i = 0; i < indices.size(); ++i) {
    Slot& slot = slots_[indices[i]];
    if (submission) {
      slot.handle.emplace(set_, submission->handle, flights[i].operand, py::none(),
                          submission->stream_sync);
    } else {
      flights[i].rejection = submission.error();
    }
    if (!is_bucket) slot.cpu_bytes = memories[i].nbytes();
    slot.set = set_;
    slot.flight = std::move(flights[i]);
    slot.state = State::kInFlight;
  }
  return true;
}

std::vector<GradientSender::Flight> GradientSender::Prepare(std::span<const std::size_t> indices,
                                                            Overlap overlap) {
  std::vector<Flight> flights;
  std::vector<py::object> aliased;
  for (const std::size_t index : indices) {
    const py::object gradient = GradientOf(records_->parameter(index));
    Flight& flight = flights.emplace_back(Flight{.overlap = overlap, .operand = gradient});
    if (overlap == Overlap::kCopy) flight.operand = slots_[index].copy.Begin(gradient, queries_);
    if (overlap != Overlap::kInPlace) continue;
    // A member of a group or a bucket belongs to the script until all members are ready.
    const bool is_in_view = records_->is_in_view(index);
    records_->RecordReady(index, gradient, is_in_view);
    flight.addresses = AddressesOf(gradient);
    // The rest of the backward pass may still read the memory through the other tensor.
    flight.is_clone =
        flight.addresses != AddressRange{} && !is_in_view && HasAliases(gradient, queries_);
    flight.operand = AliasOf(gradient);
    if (flight.is_clone) aliased.push_back(flight.operand);
  }
  if (aliased.empty()) return flights;
  const auto clones = queries_.clone_all(aliased).cast<std::vector<py::object>>();
  auto clone = clones.begin();
  for (Flight& flight : flights) {
    if (flight.is_clone) flight.operand = *clone++;
  }
  return flights;
}

void GradientSender::Multiply(std::vector<Flight>& flights) const {
  py::list operands;
  for (Flight& flight : flights) {
    flight.is_multiplied = true;
    operands.append(flight.operand);
  }
  if (factor_ == 0) {
    queries_.zero_all(operands);  // also clears NaN, which an empty batch can produce
  } else if (factor_ != 1) {
    queries_.multiply_all(operands, factor_);
  }
}

void GradientSender::JoinHookStreams() {
  // The current stream need not be a recorded one: a CPU parameter's hook may be the caller.
  if (!hook_streams_.empty() && FindSet()) {
    hook_streams_.Join(EngineOf(options_.process_set)->device());
  }
}

// `followed` is an event that the stream already waits for: the gradients of a batch share one.
void GradientSender::Wait(Slot& slot, EventPool::Lease& followed) {
  if (!slot.handle) return;
  WaitUntilDone(*slot.set, slot.handle->handle());
  followed = slot.handle->FollowOnStream(followed);
}

void GradientSender::EndFlight(Slot& slot, State state) {
  slot.copy.Finish();
  slot.handle.reset();
  slot.set.reset();
  slot.flight = {};
  slot.state = state;
}

}  // namespace hora::bindings
