// The arithmetic of Adasum on one rank's slice. Internal to adasum.cc.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>
#include <type_traits>

#include "hora/tensor/half.h"

namespace hora::adasum {

// Element traits: how an element is stored, and the type (Value) that is used for arithmetic.
template <class T>
struct Plain {
  using Value = T;
  static constexpr std::size_t kBytes = sizeof(T);

  static T Load(const std::byte* from) {
    T value;
    std::memcpy(&value, from, sizeof(value));
    return value;
  }
  static void Store(T value, std::byte* to) { std::memcpy(to, &value, sizeof(value)); }
};

template <float (*widen)(std::uint16_t), std::uint16_t (*narrow)(float)>
struct SixteenBits {
  using Value = float;
  static constexpr std::size_t kBytes = 2;

  static float Load(const std::byte* from) { return widen(Plain<std::uint16_t>::Load(from)); }
  static void Store(float value, std::byte* to) { Plain<std::uint16_t>::Store(narrow(value), to); }
};
using Half = SixteenBits<HalfToFloat, FloatToHalf>;
using BFloat16 = SixteenBits<BFloat16ToFloat, FloatToBFloat16>;

// Returns the tail of `values` where the stored elements must be placed before Widen.
template <class Element>
std::span<std::byte> StoredAtEnd(std::span<typename Element::Value> values) {
  return std::as_writable_bytes(values).last(values.size() * Element::kBytes);
}

// Converts the stored elements at the tail of `values` to scaled Values, in place. No element is
// overwritten before it is read.
template <class Element>
void Widen(std::span<typename Element::Value> values, typename Element::Value scale) {
  using Value = typename Element::Value;
  if (std::is_same_v<Element, Plain<Value>> && scale == 1) return;
  const std::byte* from = StoredAtEnd<Element>(values).data();
  for (Value& value : values) {
    value = Element::Load(from) * scale;
    from += Element::kBytes;
  }
}

// Converts `values` to scaled stored elements at the start of the same memory, and returns them.
template <class Element>
std::span<std::byte> Narrow(std::span<typename Element::Value> values,
                            typename Element::Value scale) {
  using Value = typename Element::Value;
  const std::span<std::byte> memory = std::as_writable_bytes(values);
  if (std::is_same_v<Element, Plain<Value>> && scale == 1) return memory;
  std::byte* to = memory.data();
  for (const Value value : values) {
    Element::Store(value * scale, to);
    to += Element::kBytes;
  }
  return memory.first(values.size() * Element::kBytes);
}

// The dot products of two vectors a and b. Sent between ranks as three doubles.
struct Dots {
  double ab = 0;
  double aa = 0;
  double bb = 0;

  Dots& operator+=(const Dots& other) {
    ab += other.ab;
    aa += other.aa;
    bb += other.bb;
    return *this;
  }
};

// Accumulates element i in lane i % kLanes. The order is deterministic and can be vectorized.
template <class Value>
Dots DotsOf(std::span<const Value> a, std::span<const Value> b) {
  constexpr std::size_t kLanes = 8;
  std::array<double, kLanes> ab{}, aa{}, bb{};
  const auto add = [&](std::size_t i, std::size_t lane) {
    const double x = a[i], y = b[i];
    ab[lane] += x * y;
    aa[lane] += x * x;
    bb[lane] += y * y;
  };
  std::size_t i = 0;
  for (; i + kLanes <= a.size(); i += kLanes) {
    for (std::size_t lane = 0; lane < kLanes; ++lane) add(i + lane, lane);
  }
  for (; i < a.size(); ++i) add(i, i % kLanes);
  Dots sum;
  for (std::size_t lane = 0; lane < kLanes; ++lane) sum += {ab[lane], aa[lane], bb[lane]};
  return sum;
}

// Computes a = (1 - ab / 2aa) a + (1 - ab / 2bb) b. A vector with zero norm has weight 1.
template <class Value>
void CombineInto(std::span<Value> a, std::span<const Value> b, const Dots& dots) {
  const auto weight = [&](double squared) {
    return static_cast<Value>(squared == 0 ? 1.0 : 1.0 - dots.ab / (2 * squared));
  };
  const Value weight_a = weight(dots.aa), weight_b = weight(dots.bb);
  for (std::size_t i = 0; i < a.size(); ++i) a[i] = weight_a * a[i] + weight_b * b[i];
}

}  // namespace hora::adasum
