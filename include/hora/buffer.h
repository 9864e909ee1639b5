// The inputs and outputs of operations: views of typed host memory.
#pragma once

#include <complex>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <initializer_list>
#include <memory>
#include <ranges>
#include <type_traits>
#include <utility>
#include <vector>

#include "hora/status.h"

namespace hora::HORA_API_NAMESPACE {

enum class DType {
  kUInt8 = 0,
  kInt8,
  kUInt16,
  kInt16,
  kUInt32,
  kInt32,
  kUInt64,
  kInt64,
  kFloat16,
  kBFloat16,
  kFloat32,
  kFloat64,
  kBool,
  kComplex64,
  kComplex128,
};

// Returns the DType of an arithmetic type, std::complex or std::byte.
template <class T>
constexpr DType DTypeOf() {
  if constexpr (std::is_same_v<T, bool>) {
    return DType::kBool;
  } else if constexpr (std::is_same_v<T, float>) {
    return DType::kFloat32;
  } else if constexpr (std::is_same_v<T, double>) {
    return DType::kFloat64;
  } else if constexpr (std::is_same_v<T, std::complex<float>>) {
    return DType::kComplex64;
  } else if constexpr (std::is_same_v<T, std::complex<double>>) {
    return DType::kComplex128;
  } else if constexpr (std::is_same_v<T, std::byte> || std::is_same_v<T, char>) {
    return DType::kUInt8;  // char is signed on some machines only
  } else {
    static_assert(std::is_integral_v<T> && sizeof(T) <= 8,
                  "hora has no DType for this type; pass a pointer, a DType and a shape");
    constexpr bool kIsSigned = std::is_signed_v<T>;
    if (sizeof(T) == 1) return kIsSigned ? DType::kInt8 : DType::kUInt8;
    if (sizeof(T) == 2) return kIsSigned ? DType::kInt16 : DType::kUInt16;
    if (sizeof(T) == 4) return kIsSigned ? DType::kInt32 : DType::kUInt32;
    return kIsSigned ? DType::kInt64 : DType::kUInt64;
  }
}

// A dense, row-major array in host memory. Its *rows* are the entries of its first dimension.
struct BufferView {
  const void* data = nullptr;
  DType dtype = DType::kUInt8;
  std::vector<std::int64_t> shape = {0};

  // The remaining fields are optional, and serve a BufferAdapter.
  std::shared_ptr<void> owner = nullptr;         // is kept until the operation has finished
  std::function<Status()> on_written = nullptr;  // is called by the wait for a successful operation
  Status error = {};                             // fails the operation before it starts
};

// Makes a type usable as a buffer. A specialization has two functions:
//
//   static BufferView Input(const T& value);
//   static BufferView Output(T& value);  // or const T&, if T refers to its memory
//
// If the memory of a view ends with its T, and `owner` does not keep it, also declare
//
//   static constexpr bool kOwnsMemory = true;
//
// This header adapts contiguous containers, and hora/torch.h adapts torch::Tensor.
template <class T>
struct BufferAdapter {};

// An rvalue that owns its memory, such as a temporary std::vector. Asynchronous calls reject it.
template <class T>
concept TemporaryContainer =
    !std::is_lvalue_reference_v<T> && BufferAdapter<std::remove_cvref_t<T>>::kOwnsMemory;

// The input of an operation. The conversions are implicit: an operation accepts a std::vector,
// std::array, std::span or array, `{pointer, count}`, and `{pointer, dtype, shape}`. The memory
// must stay valid and unchanged until the operation has finished.
class ConstBuffer {
 public:
  ConstBuffer() = default;  // no memory, for an argument that this rank does not use
  ConstBuffer(const void* data, DType dtype, std::vector<std::int64_t> shape)
      : view_{data, dtype, std::move(shape)} {}
  template <class T>
  ConstBuffer(const T* data, std::size_t count)
      : ConstBuffer(data, DTypeOf<T>(), {static_cast<std::int64_t>(count)}) {}
  template <class T>
  requires requires(const T& value) { BufferAdapter<T>::Input(value); }
  explicit(false) ConstBuffer(const T& value) : view_(BufferAdapter<T>::Input(value)) {}
  // The type of such a temporary does not tell whether it holds its elements, shares them or only
  // points to them. A copy keeps them valid in each case.
  template <class T>
  requires(BufferAdapter<T>::kMayOwnMemory) explicit(false) ConstBuffer(const T&& value) {
    const auto copy = std::make_shared<T>(value);
    view_ = BufferAdapter<T>::Input(*copy);
    view_.owner = copy;
  }

  const BufferView& view() const { return view_; }

 protected:
  BufferView view_;
};

// The output of an operation. Like ConstBuffer, but the memory must be writable, and the program
// must not access it until the operation has finished.
class Buffer : public ConstBuffer {
 public:
  Buffer() = default;
  Buffer(void* data, DType dtype, std::vector<std::int64_t> shape)
      : ConstBuffer(data, dtype, std::move(shape)) {}
  template <class T>
  requires(!std::is_const_v<T>) Buffer(T* data, std::size_t count) : ConstBuffer(data, count) {}
  // A temporary counts as const, which admits a std::span but not a std::vector.
  template <class T, class Adapter = BufferAdapter<std::remove_cvref_t<T>>>
  requires requires(const T& value) { Adapter::Output(value); }
  explicit(false) Buffer(T&& value) {
    if constexpr (!std::is_lvalue_reference_v<T> && requires { requires Adapter::kMayOwnMemory; }) {
      view_ = ConstBuffer(std::forward<T>(value)).view();  // keeps shared elements alive
    } else {
      view_ = Adapter::Output(value);
    }
  }
};

template <std::ranges::contiguous_range T>
struct BufferAdapter<T> {
 private:
  using Element = std::ranges::range_value_t<T>;
  // Unlike a view, a container has constant elements if it is constant itself.
  static constexpr bool kPropagatesConst =
      !std::ranges::output_range<const T, Element> && std::ranges::output_range<T, Element>;
  static constexpr bool kIsArray = std::is_array_v<T> || requires { std::tuple_size<T>::value; };

 public:
  static constexpr bool kOwnsMemory =
      !std::ranges::borrowed_range<T> &&
      (kIsArray || std::is_same_v<T, std::initializer_list<Element>> ||
       !std::is_copy_constructible_v<T> ||
       (kPropagatesConst && !std::is_trivially_destructible_v<T>));
  static constexpr bool kMayOwnMemory = !std::ranges::borrowed_range<T> && !kOwnsMemory;

  static BufferView Input(const T& value) {
    return ConstBuffer(std::ranges::data(value), std::ranges::size(value)).view();
  }
  static BufferView Output(std::ranges::output_range<std::ranges::range_value_t<T>> auto&& value) {
    return Input(value);
  }
};

}  // namespace hora::HORA_API_NAMESPACE
