#include "hora/kernels/codec/quantize.h"

#include <gtest/gtest.h>

#include <bit>
#include <cmath>
#include <cstring>
#include <limits>
#include <random>
#include <string>
#include <vector>

#include "hora/tensor/half.h"

namespace hora {
namespace {

class QuantizeTest : public testing::TestWithParam<QuantizedFormat> {
 protected:
  static const QuantizedFormat& format() { return GetParam(); }
  static int max_integer() { return format().bits == 8 ? 127 : 7; }
  static double largest() { return std::numeric_limits<float>::max(); }

  static std::vector<std::byte> Pack(const std::vector<float>& values) {
    std::vector<std::byte> packed(QuantizedBytes(format(), values.size()));
    Quantize(format(), values, packed.data());
    return packed;
  }

  static std::vector<float> Unpack(const std::vector<std::byte>& packed, std::size_t elements) {
    std::vector<float> values(elements);
    Dequantize(format(), packed.data(), values);
    return values;
  }

  static float ScaleAt(const std::vector<std::byte>& packed, std::size_t block) {
    std::uint16_t bits = 0;
    std::memcpy(&bits, &packed[block * QuantizedBytes(format(), format().block)], 2);
    return BFloat16ToFloat(bits);
  }

  // Reads the integer of element `i` according to the documented layout.
  static int QuantizedAt(const std::vector<std::byte>& packed, std::size_t i) {
    const std::size_t block = i / format().block, inside = i % format().block;
    const std::size_t payload = block * QuantizedBytes(format(), format().block) + 2;
    if (format().bits == 8) return static_cast<std::int8_t>(packed[payload + inside]);
    const int both = std::to_integer<int>(packed[payload + inside / 2]);
    const int four = inside % 2 == 0 ? both & 15 : both >> 4;
    return four >= 8 ? four - 16 : four;
  }

  // Returns random values whose magnitude varies by block, across the range of floats.
  std::vector<float> Random(std::size_t elements) {
    std::normal_distribution<float> normal;
    std::uniform_int_distribution<int> exponent(-90, 120);
    std::vector<float> values(elements);
    int scale = 0;
    for (std::size_t i = 0; i < elements; ++i) {
      if (i % format().block == 0) scale = exponent(random_);
      values[i] = std::ldexp(normal(random_), scale);
    }
    return values;
  }

  std::mt19937 random_{20240521};
};

TEST_P(QuantizeTest, MatchesTheDefinition) {
  for (const std::size_t elements : {1u, 2u, 63u, 64u, 65u, 255u, 256u, 257u, 1000u, 4096u}) {
    const std::vector<float> values = Random(elements);
    const std::vector<std::byte> packed = Pack(values);
    const std::vector<float> decoded = Unpack(packed, elements);
    for (std::size_t i = 0; i < elements; ++i) {
      const std::size_t block = i / format().block;
      float highest = 0.0f;
      for (std::size_t j = block * format().block;
           j < std::min(elements, (block + 1) * format().block); ++j) {
        highest = std::max(highest, std::fabs(values[j]));
      }
      const float scale =
          BFloat16ToFloat(FloatToBFloat16(highest / static_cast<float>(max_integer())));
      ASSERT_EQ(ScaleAt(packed, block), scale) << i;
      const double expected = std::nearbyint(values[i] / scale);
      ASSERT_EQ(QuantizedAt(packed, i), std::clamp<double>(expected, -max_integer(), max_integer()))
          << i;
      const double exact = static_cast<double>(QuantizedAt(packed, i)) * scale;
      ASSERT_LE(std::fabs(exact - values[i]), scale / 2.0) << i;
      const auto saturated = static_cast<float>(std::clamp(exact, -largest(), largest()));
      ASSERT_EQ(std::bit_cast<std::uint32_t>(saturated), std::bit_cast<std::uint32_t>(decoded[i]))
          << i;
    }
  }
}

TEST_P(QuantizeTest, RequantizationIsIdempotent) {
  const std::vector<std::byte> packed = Pack(Random(5000));
  EXPECT_EQ(Pack(Unpack(packed, 5000)), packed);
}

TEST_P(QuantizeTest, TinyBlocksAreZero) {
  std::vector<float> values(format().block * 2, -0x1.FEp-101f);
  values.back() = 0x1p-100f;
  const std::vector<std::byte> packed = Pack(values);
  EXPECT_EQ(ScaleAt(packed, 0), 0.0f);
  EXPECT_GT(ScaleAt(packed, 1), 0.0f);
  EXPECT_EQ(QuantizedAt(packed, 2 * format().block - 1), max_integer());
  const std::vector<float> decoded = Unpack(packed, values.size());
  for (std::size_t i = 0; i < format().block; ++i) {
    ASSERT_EQ(QuantizedAt(packed, i), 0);
    ASSERT_EQ(std::bit_cast<std::uint32_t>(decoded[i]), 0u);
  }
}

TEST_P(QuantizeTest, BlockWithANonFiniteValueDecodesAsNaN) {
  const float infinity = std::numeric_limits<float>::infinity();
  for (const float bad : {infinity, -infinity, std::numeric_limits<float>::quiet_NaN()}) {
    std::vector<float> values(format().block * 3, 1.0f);
    values[format().block + 5] = bad;
    const std::vector<std::byte> packed = Pack(values);
    const std::vector<float> decoded = Unpack(packed, values.size());
    for (std::size_t i = 0; i < values.size(); ++i) {
      const bool non_finite = i / format().block == 1;
      ASSERT_EQ(std::isnan(decoded[i]), non_finite) << i;
      ASSERT_EQ(QuantizedAt(packed, i), non_finite ? 0 : max_integer()) << i;
    }
  }
}

TEST_P(QuantizeTest, TheLargestNumberStaysFinite) {
  const auto top = static_cast<float>(largest());
  std::vector<float> values(format().block, top / 3);
  values[1] = top;
  values[2] = -top;
  const std::vector<float> decoded = Unpack(Pack(values), values.size());
  for (const float value : decoded) ASSERT_TRUE(std::isfinite(value));
  EXPECT_NEAR(decoded[1] / top, 1.0, 1.0 / 128);
  EXPECT_NEAR(decoded[2] / top, -1.0, 1.0 / 128);
}

TEST_P(QuantizeTest, TiesRoundToEven) {
  std::vector<float> values = {
      static_cast<float>(max_integer()), 0.5f, 1.5f, 2.5f, -0.5f, -1.5f, 0.75f};
  const std::vector<std::byte> packed = Pack(values);  // of scale 1
  const std::vector<int> expected = {max_integer(), 0, 2, 2, 0, -2, 1};
  for (std::size_t i = 0; i < values.size(); ++i) EXPECT_EQ(QuantizedAt(packed, i), expected[i]);
}

TEST_P(QuantizeTest, WritesOnlyInsideTheOutput) {
  const std::size_t elements = format().block + 3;
  const std::vector<float> values = Random(elements);
  std::vector<std::byte> packed(QuantizedBytes(format(), elements) + 2, std::byte{0xAB});
  Quantize(format(), values, packed.data() + 1);  // at an odd address
  EXPECT_EQ(packed.front(), std::byte{0xAB});
  EXPECT_EQ(packed.back(), std::byte{0xAB});
  EXPECT_EQ(std::vector(packed.begin() + 1, packed.end() - 1), Pack(values));
}

TEST(QuantizedBytes, CountsScalesAndIntegers) {
  EXPECT_EQ(QuantizedBytes(kInt8Blocks, 0), 0u);
  EXPECT_EQ(QuantizedBytes(kInt8Blocks, 1), 3u);
  EXPECT_EQ(QuantizedBytes(kInt8Blocks, 512), 516u);
  EXPECT_EQ(QuantizedBytes(kInt4Blocks, 65), 34u + 3u);
  EXPECT_EQ(QuantizedBytes(kInt4Blocks, 128), 68u);
}

INSTANTIATE_TEST_SUITE_P(All, QuantizeTest, testing::Values(kInt8Blocks, kInt4Blocks),
                         [](const testing::TestParamInfo<QuantizedFormat>& of) {
                           return "Int" + std::to_string(of.param.bits);
                         });

}  // namespace
}  // namespace hora
