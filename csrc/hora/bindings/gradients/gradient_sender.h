// Owns the memory in which an optimizer's gradients are reduced, and submits the plain ones.
#pragma once

#include <pybind11/pybind11.h>

#include <cstddef>
#include <cstdint>
#include <deque>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "hora/base/status.h"
#include "hora/bindings/gradients/gradient_access.h"
#include "hora/bindings/gradients/gradient_copy.h"
#include "hora/bindings/gradients/gradient_records.h"
#include "hora/bindings/gradients/hook_streams.h"
#include "hora/bindings/ops/bound_handle.h"
#include "hora/bindings/ops/options_object.h"
#include "hora/engine/process_set.h"

namespace hora::bindings {

// What the hook of a gradient sends.
enum class Overlap : std::uint8_t {
  kNone,     // nothing: the gradient is reduced in place later, while the script waits
  kCopy,     // a GradientCopy; the script keeps the gradient
  kInPlace,  // the gradient, which the script must then leave alone
};

// Submits row-major and channels-last floating-point gradients without running Python code. The
// caller submits all others, with the tensors that Take returns, and waits for them before Deliver
// or Discard. All methods require the GIL; those that wait release it, and propagate the exceptions
// of signal handlers. Not thread-safe: during a backward pass, callers hold the collector's lock.
class GradientSender {
 public:
  using Indices = std::vector<std::size_t>;

  GradientSender(std::shared_ptr<GradientRecords> records, Options options,
                 GradientQueries queries);
  GradientSender(const GradientSender&) = delete;
  GradientSender& operator=(const GradientSender&) = delete;

  // Sets how a gradient is sent from now on. `key` names its operation. With `is_direct`, it is
  // reduced unmodified, and alone or in its bucket, so this class may submit it.
  void SetRoute(std::size_t index, std::string key, bool is_direct, Overlap overlap);
  Overlap overlap(std::size_t index) const { return slots_.at(index).overlap; }
  // Replaces the buckets, each of which is one operation: its name, and its GPU gradients in order.
  // This class submits a GPU gradient only together with all other members of its bucket.
  void SetBuckets(std::vector<std::pair<std::string, Indices>> buckets);
  // While the rank has a weight, this class submits a gradient only after SetFactor, and no copy.
  void SetWeighted(bool is_weighted) { is_weighted_ = is_weighted; }
  // Sets the number by which a weighted gradient is multiplied. Its operation has an additional
  // empty tensor; see weighted_average.py.
  void SetFactor(std::optional<double> factor) { factor_ = factor; }
  // Whether channels-last gradients are sent in memory order, which fails with a shape mismatch if
  // the ranks' layouts differ. If false, the caller must submit them in row-major order.
  bool keeps_layouts() const { return keeps_layouts_; }
  void set_keeps_layouts(bool keeps_layouts) { keeps_layouts_ = keeps_layouts; }

  // Submits a gradient from its hook, or the bucket whose last member it is. Returns
  // false if the caller must handle that gradient or bucket.
  bool SendFromHook(std::size_t index);
  // Until Reset, SendFromHook holds small CPU gradients back, and submits them together once they
  // are worth a batch. That is several times cheaper, because autograd evicts the code of a
  // submission from the caches between two hooks. False submits the gradients that it holds.
  void SetHolding(bool is_holding);
  // Submits the gradients that are held back, like SendRemaining.
  void SendHeld() { SubmitHeld(Overlap::kNone); }
  // Submits the remaining CPU gradients of trainable parameters, in place. The next waiting
  // thread does the work. Returns false if the caller must handle some of them.
  bool SendRemaining();
  // Marks gradients as sent by the caller, and returns the tensors to reduce in place.
  pybind11::list Take(const Indices& indices, Overlap overlap);
  void Flush();  // skips the batching delay
  // Gives new memory to each gradient that overlaps another, so that each can hold its own result.
  // `others` have the unreduced gradients of other optimizers, which keep their memory.
  void Separate(const std::vector<std::shared_ptr<GradientRecords>>& others);

  bool IsSent(std::size_t index) const { return slots_.at(index).state != State::kUnsent; }
  Indices Sent() const;
  // Returns aliases of those of these gradients, or of all, that this class has multiplied.
  pybind11::list Multiplied(const std::optional<Indices>& indices) const;
  Indices Copies() const;      // the gradients whose copies are in flight
  Indices LostCopies() const;  // those of them whose process set has ended
  // Returns the gradients in flight that were sent in this way, and have changed since.
  Indices Changed(Overlap overlap);
  // Calls GradientRecords::Checksum with the rank's threads.
  std::pair<std::uint32_t, Indices> Checksum(const pybind11::list& names,
                                             const pybind11::object& of_gradient) const;

  // Waits for these gradients, or for all, and gives them their results. Makes the current CUDA
  // stream wait. Returns the exception of each failed operation of this class, by index.
  pybind11::dict Deliver(const std::optional<Indices>& indices);
  // Waits for these gradients, ignores their results and errors, and marks them as unsent.
  void Discard(const Indices& indices);
  // Marks all gradients as unsent, without waiting. Copies stay in flight until Discard.
  void Reset();

 private:
  enum class State : std::uint8_t { kUnsent, kInFlight, kDelivered };

  struct Flight {
    Overlap overlap = Overlap::kNone;
    pybind11::object operand;  // the tensor that is being reduced
    AddressRange addresses;    // of the gradient, with kInPlace
    bool is_clone = false;     // with kInPlace: another tensor shares the gradient's storage
    bool is_multiplied = false;
    Status rejection;  // of the submission of a multiplied operand, which cannot be repeated
  };

  struct Slot {
    std::string key;
    bool is_direct = false;
    Overlap overlap = Overlap::kNone;
    std::optional<std::size_t> bucket;
    std::optional<std::size_t> cpu_bytes;  // of the last gradient that this class has submitted
    bool has_hook_run = false;             // since Reset
    State state = State::kUnsent;
    Flight flight;                      // set in kInFlight
    std::optional<BoundHandle> handle;  // set in kInFlight if this class has submitted the operand
    std::shared_ptr<ProcessSet> set;    // of the operation
    GradientCopy copy;

    bool has_copy_in_flight() const {
      return state == State::kInFlight && flight.overlap == Overlap::kCopy;
    }
  };

  struct Bucket {
    std::string key;
    Indices members;
    std::size_t ready = 0;  // the members before this position are ready
  };

  bool FindSet();
  bool MayHold(const Slot& slot) const;
  void SubmitHeld(Overlap overlap);
  bool IsComplete(Bucket& bucket) const;
  bool Submit(const std::string& key, std::span<const std::size_t> indices, Overlap overlap);
  std::vector<Flight> Prepare(std::span<const std::size_t> indices, Overlap overlap);
  void Multiply(std::vector<Flight>& flights) const;
  void JoinHookStreams();
  static void Wait(Slot& slot, EventPool::Lease& followed);
  static void EndFlight(Slot& slot, State state);

  const std::shared_ptr<GradientRecords> records_;
  const Options options_;
  const GradientQueries queries_;
  std::deque<Slot> slots_;  // Python code may append while a method holds a reference
  std::vector<Bucket> buckets_;
  bool is_holding_ = false;
  Indices held_;
  std::size_t held_bytes_ = 0;
  bool keeps_layouts_ = true;
  bool is_weighted_ = false;
  std::optional<double> factor_;
  HookStreams hook_streams_;
  std::shared_ptr<ProcessSet> set_;  // cached until Reset
};

}  // namespace hora::bindings
