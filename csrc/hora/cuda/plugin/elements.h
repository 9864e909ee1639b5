// Element conversions of the copy kernels, shared by the GPU and the CPU tests.
#pragma once

#include <bit>
#include <cstdint>
#include <limits>

#include "hora/kernels/float8.h"

#ifdef __CUDACC__
#define HORA_DEVICE __host__ __device__
#else
#define HORA_DEVICE
#include "hora/tensor/half.h"
#endif

namespace hora {

// Each element type defines its storage type, its compute type and the conversions between them.
// Narrow rounds to nearest even and returns the canonical NaN for any NaN.
struct Float16Element {
  using Stored = std::uint16_t;
  using Wide = float;
  HORA_DEVICE static float Widen(Stored bits) {
#ifdef __CUDA_ARCH__
    float value;
    asm("cvt.f32.f16 %0, %1;" : "=f"(value) : "h"(bits));
    return value;
#elif defined(__CUDACC__)
    return static_cast<float>(bits);    // never called
#else
    return HalfToFloat(bits);
#endif
  }
  HORA_DEVICE static Stored Narrow(float value) {
    if (value != value) return 0x7E00;
#ifdef __CUDA_ARCH__
    Stored bits;
    asm("cvt.rn.f16.f32 %0, %1;" : "=h"(bits) : "f"(value));
    return bits;
#elif defined(__CUDACC__)
    return static_cast<Stored>(value);  // never called
#else
    return FloatToHalf(value);
#endif
  }
};

struct BFloat16Element {
  using Stored = std::uint16_t;
  using Wide = float;
  static constexpr float Widen(Stored bits) {
    return std::bit_cast<float>(static_cast<std::uint32_t>(bits) << 16);
  }
  static constexpr Stored Narrow(float value) {
    if (value != value) return 0x7FC0;
    const auto bits = std::bit_cast<std::uint32_t>(value);
    return static_cast<Stored>((bits + 0x7FFFu + (bits >> 16 & 1u)) >> 16);
  }
};

template <class T>
struct PlainElement {
  using Stored = T;
  using Wide = T;
  static constexpr T Widen(T value) { return value; }
  static constexpr T Narrow(T value) {
    return value != value ? std::numeric_limits<T>::quiet_NaN() : value;
  }
};
using Float32Element = PlainElement<float>;
using Float64Element = PlainElement<double>;

template <Float8Format format>
struct Float8Element {
  using Stored = std::uint8_t;
  using Wide = float;
  static constexpr float Widen(Stored bits) { return WidenFloat8(format, bits); }
  static constexpr Stored Narrow(float value) { return NarrowToFloat8(format, value); }
};

// Equals a single-source reduction in kernels/reduce/reduce.h, including its two roundings.
template <class Element>
struct ScaleElement {
  using Stored = typename Element::Stored;
  using Wide = typename Element::Wide;
  Wide prescale, postscale;

  ScaleElement(double scale, int divisor)
      : prescale(static_cast<Wide>(scale)), postscale(static_cast<Wide>(1.0 / divisor)) {}
  HORA_DEVICE Stored operator()(Stored x) const {
    return Element::Narrow(Element::Widen(x) * prescale * postscale);
  }
};

}  // namespace hora
