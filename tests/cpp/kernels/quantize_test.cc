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

struct Case {
  QuantizedFormat format;
  DType dtype;
};

class QuantizeTest : public testing::TestWithParam<Case> {
 protected:
  static const QuantizedFormat& format() { return GetParam().format; }
  static DType dtype() { return GetParam().dtype; }
  static int max_integer() { return format().bits == 8 ? 127 : 7; }
  static double largest() {
    if (dtype() == DType::kFloat16) return 65504.0;
    return dtype() == DType::kFloat32 ? std::numeric_limits<float>::max() : 0x1.FEp127;
  }

  static std::vector<std::byte> Stored(const std::vector<float>& values) {
    std::vector<std::byte> bytes(values.size() * SizeOf(dtype()));
    for (std::size_t i = 0; i < values.size(); ++i) {
      if (dtype() == DType::kFloat32) {
        std::memcpy(&bytes[4 * i], &values[i], 4);
      } else {
        const std::uint16_t bits =
            dtype() == DType::kFloat16 ? FloatToHalf(values[i]) : FloatToBFloat16(values[i]);
        std::memcpy(&bytes[2 * i], &bits, 2);
      }
    }
    return bytes;
  }

  static std::vector<float> Values(const std::vector<std::byte>& bytes) {
    std::vector<float> values(bytes.size() / SizeOf(dtype()));
    for (std::size_t i = 0; i < values.size(); ++i) {
      if (dtype() == DType::kFloat32) {
        std::memcpy(&values[i], &bytes[4 * i], 4);
      } else {
        std::uint16_t bits = 0;
        std::memcpy(&bits, &bytes[2 * i], 2);
        values[i] = dtype() == DType::kFloat16 ? HalfToFloat(bits) : BFloat16ToFloat(bits);
      }
    }
    return values;
  }

  static std::vector<std::byte> Pack(const std::vector<std::byte>& stored) {
    const std::size_t elements = stored.size() / SizeOf(dtype());
    std::vector<std::byte> packed(QuantizedBytes(format(), elements));
    Quantize(format(), dtype(), stored.data(), packed.data(), elements);
    return packed;
  }

  static std::vector<std::byte> Unpack(const std::vector<std::byte>& packed, std::size_t elements) {
    std::vector<std::byte> stored(elements * SizeOf(dtype()));
    Dequantize(format(), dtype(), packed.data(), stored.data(), elements);
    return stored;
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

  // Returns random values whose magnitude varies by block, across the range of the dtype.
  std::vector<float> Random(std::size_t elements) {
    std::normal_distribution<float> normal;
    std::uniform_int_distribution<int> exponent(dtype() == DType::kFloat16 ? -8 : -90,
                                                dtype() == DType::kFloat16 ? 12 : 120);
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
    const std::vector<std::byte> stored = Stored(Random(elements));
    const std::vector<float> values = Values(stored);
    const std::vector<std::byte> packed = Pack(stored);
    const std::vector<float> decoded = Values(Unpack(packed, elements));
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
      ASSERT_EQ(Stored({static_cast<float>(std::clamp(exact, -largest(), largest()))}),
                Stored({decoded[i]}))
          << i;
    }
  }
}

TEST_P(QuantizeTest, RequantizationIsIdempotent) {
  if (dtype() == DType::kBFloat16) GTEST_SKIP() << "bfloat16 cannot represent q * s exactly";
  const std::vector<std::byte> packed = Pack(Stored(Random(5000)));
  EXPECT_EQ(Pack(Unpack(packed, 5000)), packed);
}

TEST_P(QuantizeTest, TinyBlocksAreZero) {
  if (dtype() == DType::kFloat16) GTEST_SKIP() << "has no numbers that small";
  std::vector<float> values(format().block * 2, -0x1.FEp-101f);
  values.back() = 0x1p-100f;
  const std::vector<std::byte> packed = Pack(Stored(values));
  EXPECT_EQ(ScaleAt(packed, 0), 0.0f);
  EXPECT_GT(ScaleAt(packed, 1), 0.0f);
  EXPECT_EQ(QuantizedAt(packed, 2 * format().block - 1), max_integer());
  const std::vector<float> decoded = Values(Unpack(packed, values.size()));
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
    const std::vector<std::byte> packed = Pack(Stored(values));
    const std::vector<float> decoded = Values(Unpack(packed, values.size()));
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
  const std::vector<float> decoded = Values(Unpack(Pack(Stored(values)), values.size()));
  for (const float value : decoded) ASSERT_TRUE(std::isfinite(value));
  EXPECT_NEAR(decoded[1] / top, 1.0, 1.0 / 128);
  EXPECT_NEAR(decoded[2] / top, -1.0, 1.0 / 128);
}

TEST_P(QuantizeTest, TiesRoundToEven) {
  std::vector<float> values = {
      static_cast<float>(max_integer()), 0.5f, 1.5f, 2.5f, -0.5f, -1.5f, 0.75f};
  const std::vector<std::byte> packed = Pack(Stored(values));  // of scale 1
  const std::vector<int> expected = {max_integer(), 0, 2, 2, 0, -2, 1};
  for (std::size_t i = 0; i < values.size(); ++i) EXPECT_EQ(QuantizedAt(packed, i), expected[i]);
}

TEST_P(QuantizeTest, WritesOnlyInsideTheOutput) {
  const std::size_t elements = format().block + 3;
  const std::vector<std::byte> stored = Stored(Random(elements));
  std::vector<std::byte> packed(QuantizedBytes(format(), elements) + 2, std::byte{0xAB});
  Quantize(format(), dtype(), stored.data(), packed.data() + 1, elements);  // at an odd address
  EXPECT_EQ(packed.front(), std::byte{0xAB});
  EXPECT_EQ(packed.back(), std::byte{0xAB});
  EXPECT_EQ(std::vector(packed.begin() + 1, packed.end() - 1), Pack(stored));
}

TEST(QuantizedBytes, CountsScalesAndIntegers) {
  EXPECT_EQ(QuantizedBytes(kInt8Blocks, 0), 0u);
  EXPECT_EQ(QuantizedBytes(kInt8Blocks, 1), 3u);
  EXPECT_EQ(QuantizedBytes(kInt8Blocks, 512), 516u);
  EXPECT_EQ(QuantizedBytes(kInt4Blocks, 65), 34u + 3u);
  EXPECT_EQ(QuantizedBytes(kInt4Blocks, 128), 68u);
}

INSTANTIATE_TEST_SUITE_P(
    All, QuantizeTest,
    testing::Values(Case{kInt8Blocks, DType::kFloat32}, Case{kInt8Blocks, DType::kFloat16},
                    Case{kInt8Blocks, DType::kBFloat16}, Case{kInt4Blocks, DType::kFloat32},
                    Case{kInt4Blocks, DType::kFloat16}, Case{kInt4Blocks, DType::kBFloat16}),
    [](const testing::TestParamInfo<Case>& of) {
      return "Int" + std::to_string(of.param.format.bits) + std::string(ToString(of.param.dtype));
    });

}  // namespace
}  // namespace hora
