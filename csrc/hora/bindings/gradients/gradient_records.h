// Answers questions about all gradients of an optimizer, so that Python need not loop over them.
#pragma once

#include <pybind11/pybind11.h>

#include <cstddef>
#include <cstdint>
#include <deque>
#include <optional>
#include <utility>
#include <vector>

#include "hora/base/thread_pool.h"

namespace hora::bindings {

struct GradientCounts {
  std::vector<std::size_t> frozen;  // the parameters that do not require grad
  std::size_t of_frozen = 0;        // their gradients
  std::size_t missing = 0;          // the other parameters without a gradient
  std::size_t sparse = 0;
};

// Holds the parameters, and each ready gradient until Release or Reset. It detects changes by the
// identity and the version counter of a gradient. A write through `.data` or NumPy changes neither,
// so only Checksum shows it. All methods require the GIL.
class GradientRecords {
 public:
  using Indices = std::vector<std::size_t>;

  // Replaces the parameter at `index`, or appends it if `index` is size().
  void SetParameter(std::size_t index, pybind11::object parameter);
  const pybind11::object& parameter(std::size_t index) const { return slots_.at(index).parameter; }
  std::size_t size() const { return slots_.size(); }
  // Returns true if an optimizer's `param_groups` contain exactly these parameters, in order.
  bool Holds(pybind11::handle groups) const;
  Indices Present() const;  // the parameters that have a gradient
  GradientCounts Count() const;
  // Returns bytes that encode five values for each GPU parameter with a gradient to reduce: its
  // index, how often it was replaced, whether it requires grad, and the gradient's dtype and size.
  // It omits the sorted indices `omitted`, and the instances of the class `lazy`.
  pybind11::bytes GpuSignature(const Indices& omitted, const pybind11::type& lazy) const;

  // Returns 32 bits that depend on the values and the `names` of the CPU gradients, but not on
  // their order or layout, and the indices of the gradients on other devices. `of_gradient` returns
  // the CRC-32C of a gradient that is neither row-major nor channels-last. `threads`, which may be
  // null, share the row-major gradients.
  std::pair<std::uint32_t, Indices> Checksum(const pybind11::list& names,
                                             const pybind11::object& of_gradient,
                                             ThreadPool* threads) const;

  // Records a gradient that awaits more backward passes.
  void RecordIncomplete(std::size_t index);
  // Records a complete gradient. `is_in_view` means that it is stored in a bucket view.
  void RecordReady(std::size_t index, pybind11::object gradient, bool is_in_view);
  // Records a pass that follows the last one. The gradient no longer counts as unmodified.
  void RecordFurtherPass(std::size_t index);
  bool is_in_view(std::size_t index) const { return slots_.at(index).is_in_view; }
  // Returns true if the gradient is ready, and was neither modified nor replaced since.
  bool IsUnmodified(std::size_t index) const;
  // Returns a recorded gradient that was modified or replaced. Of the incomplete sums, it checks
  // only the last: gradients may share a version counter, which a later accumulation increments.
  // It ignores changes that a further pass has followed, such as the zeroing of the model.
  std::optional<std::size_t> FindModified() const;
  void Release(std::size_t index);  // drops the record of a ready gradient
  void Reset();                     // drops the records of all backward passes

  // Records the identity and the version of every gradient, without keeping it alive.
  void Remember();
  // Returns (index, is another tensor) for each gradient that has changed since Remember.
  // One modification of the gradient `accumulated`, whose hook is running, does not count.
  std::vector<std::pair<std::size_t, bool>> Changes(std::optional<std::size_t> accumulated) const;
  // Returns the gradients that exist, and have been replaced since Remember or, if
  // `includes_modified`, changed in any way.
  Indices Assigned(bool includes_modified) const;

  // Replaces the watched gradients, without keeping them alive.
  void Watch(const Indices& indices);
  Indices Freed() const;  // the watched gradients that their parameters no longer have

 private:
  enum class Change { kNone, kModified, kReplaced };

  struct Record {
    pybind11::object gradient;  // null if there is none
    long version = 0;
  };

  struct Slot {
    pybind11::object parameter;
    std::size_t revision = 0;
    Record ready;
    bool is_in_view = false;
    std::size_t further_passes = 0;  // the value of further_passes_ when it became ready
    Record remembered;               // holds a weak reference
  };

  static void RememberOne(Slot& slot);
  static Change ChangeOf(const Slot& slot, long expected_writes = 0);  // since RememberOne

  std::deque<Slot> slots_;
  std::vector<std::pair<std::size_t, pybind11::weakref>> watched_;
  std::optional<std::size_t> incomplete_;  // the last slot with a pass, unless that made it ready
  std::size_t further_passes_ = 0;         // the calls of RecordFurtherPass
};

}  // namespace hora::bindings
