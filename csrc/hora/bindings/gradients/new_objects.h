// Tells the objects that were created after some point in time from those that existed before.
#pragma once

#include <pybind11/pybind11.h>

#include <cstdint>
#include <unordered_set>
#include <utility>

namespace hora::bindings {

// Finds the instances of a class that are newer than this object, and keeps none of them alive.
//
// Python's garbage collector lists its youngest generation in the order of creation, so the new
// objects are those behind a marker. A collection empties that list, and must therefore call Update
// first, through gc.callbacks. A callback in Python would swallow KeyboardInterrupt. All methods
// require the GIL.
class NewObjects {
 public:
  explicit NewObjects(pybind11::type kind) : kind_(std::move(kind)) {}

  // Records the new objects. Takes time in proportion to the youngest generation.
  void Update();
  // Returns true if the object was created between the constructor and the last Update.
  bool Contains(pybind11::handle object) const { return addresses_.contains(AddressOf(object)); }

 private:
  static std::uintptr_t AddressOf(pybind11::handle object) {
    return reinterpret_cast<std::uintptr_t>(object.ptr());
  }

  const pybind11::type kind_;
  const pybind11::object get_objects_ = pybind11::module_::import("gc").attr("get_objects");
  const pybind11::list marker_;
  // Only a newer object can reuse the address of a recorded one.
  std::unordered_set<std::uintptr_t> addresses_;
};

}  // namespace hora::bindings
