#include "hora/kernels/packing/packing.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <bit>
#include <cstring>
#include <optional>
#include <random>
#include <vector>

#include "hora/kernels/cpu_features.h"
#include "support/random_bytes.h"

namespace hora {
namespace packing_test {

using Bytes = std::vector<std::byte>;

constexpr std::size_t kBlock = 1024;

Bytes BytesOf(const std::vector<int>& values) {
  Bytes bytes;
  for (const int value : values) bytes.push_back(static_cast<std::byte>(value));
  return bytes;
}

// Returns a stream over `bytes` with random segments, or with one if `longest` is zero.
ByteStream StreamOver(std::span<std::byte> bytes, std::size_t longest) {
  Random random(longest);
  std::vector<std::span<std::byte>> segments;
  while (longest > 0 && bytes.size() > longest) {
    segments.push_back(bytes.first(random() % (longest + 1)));
    bytes = bytes.subspan(segments.back().size());
  }
  segments.push_back(bytes);
  return ByteStream(std::move(segments));
}

// Decodes one byte at a time, from the description in packing.h.
class ReferenceDecoder {
 public:
  explicit ReferenceDecoder(const Bytes& packed) : packed_(packed) {}

  std::optional<Bytes> Decode(std::size_t size) {
    Bytes bytes;
    while (bytes.size() < size) {
      const unsigned groups = Next(), second = Next();
      if (groups == 0) {
        bytes.resize(bytes.size() + (second + 1) * kBlock);
        continue;
      }
      if (bytes.size() + 128 * (std::bit_width(groups) - std::size_t{1}) >= size) return {};
      const Bytes nonzero = DecodeGroups(second, 32 * static_cast<unsigned>(std::popcount(groups)));
      for (std::size_t i = 0, next = 0; i < kBlock; ++i) {
        bytes.push_back((groups >> i / 128 & 1) != 0 ? nonzero[next++] : std::byte{0});
      }
    }
    if (!is_valid_ || at_ != packed_.size() || bytes.size() >= size + kBlock) return {};
    for (; bytes.size() > size; bytes.pop_back()) {
      if (bytes.back() != std::byte{0}) return {};
    }
    return bytes;
  }

 private:
  unsigned Next() {
    is_valid_ &= at_ < packed_.size();
    return is_valid_ ? std::to_integer<unsigned>(packed_[at_++]) : 0;
  }
  std::vector<unsigned> Next(std::size_t count) {
    std::vector<unsigned> values(count);
    for (unsigned& value : values) value = Next();
    return values;
  }

  Bytes DecodeGroups(unsigned modes, std::size_t words) {
    Bytes bytes(4 * words);
    for (std::size_t plane = 0; plane < 4; ++plane) {
      const unsigned mode = modes >> 2 * plane & 3, base = mode == 3 ? Next() : 0;
      is_valid_ &= base <= 240;
      const std::vector<unsigned> codes = Next(mode == 1 ? words / 8 : mode == 3 ? words / 2 : 0);
      for (std::size_t i = 0; i < words; ++i) {
        unsigned value = 0;
        if (mode == 2 || (mode == 1 && (codes[i / 8] >> i % 8 & 1) != 0)) value = Next();
        if (mode == 3) {
          const unsigned code = codes[i / 32 * 16 + i % 16] >> (i % 32 < 16 ? 0 : 4) & 15;
          value = code == 0 ? 0 : code == 1 ? Next() : (base + code) / 2 + (base + code) % 2 * 128;
        }
        bytes[modes == 0xaa ? plane * words + i : 4 * i + plane] = static_cast<std::byte>(value);
      }
    }
    return bytes;
  }

  const Bytes& packed_;
  std::size_t at_ = 0;
  bool is_valid_ = true;
};

class PackingTest : public testing::Test {
 protected:
  ~PackingTest() override { SetCpuLevel(DetectedCpuLevel()); }

  // Returns the result on which all levels and the reference agree.
  static std::optional<Bytes> Unpack(const Bytes& packed, std::size_t size,
                                     std::size_t longest_segment = 0, std::size_t shift = 0) {
    const std::optional<Bytes> expected = ReferenceDecoder(packed).Decode(size);
    Bytes shifted(shift + packed.size());
    std::ranges::copy(packed, std::span(shifted).subspan(shift).begin());
    for (const CpuLevel level : {CpuLevel::kScalar, DetectedCpuLevel()}) {
      SetCpuLevel(level);
      Bytes memory(shift + size, std::byte{0x5a});
      const std::span<std::byte> bytes = std::span(memory).subspan(shift);
      ByteStream to = StreamOver(bytes, longest_segment);
      EXPECT_EQ(UnpackBytes(std::span(shifted).subspan(shift), to), expected.has_value());
      EXPECT_TRUE(!expected || std::ranges::equal(bytes, *expected)) << ToString(level);
    }
    return expected;
  }

  // Returns the packed form on which all levels agree, after it has checked the round trip.
  static std::optional<Bytes> Pack(const Bytes& bytes, Packing packing = Packing::kAll,
                                   std::size_t longest_segment = 0, std::size_t shift = 0) {
    Bytes shifted(shift + bytes.size());
    std::ranges::copy(bytes, std::span(shifted).subspan(shift).begin());
    std::vector<std::optional<Bytes>> results;
    for (const CpuLevel level : {CpuLevel::kScalar, DetectedCpuLevel()}) {
      SetCpuLevel(level);
      ByteStream from = StreamOver(std::span(shifted).subspan(shift), longest_segment);
      Bytes packed(bytes.size() + bytes.size() / 256 + kBlock);
      const std::optional<std::size_t> size = PackBytes(from, packed, packing);
      packed.resize(size.value_or(0));
      results.push_back(size ? std::optional(packed) : std::nullopt);
    }
    EXPECT_TRUE(results[0] == results[1]);
    if (results[1]) {
      EXPECT_TRUE(Unpack(*results[1], bytes.size(), longest_segment, shift) == bytes);
    }
    return results[1];
  }

  static double ShareOf(const Bytes& bytes, Packing packing = Packing::kAll) {
    return static_cast<double>(Pack(bytes, packing).value_or(bytes).size()) /
           static_cast<double>(bytes.size());
  }

  const std::uint64_t seed_ = 1000 * static_cast<std::uint64_t>(GTEST_FLAG_GET(random_seed));
  const testing::ScopedTrace trace_{__FILE__, __LINE__,
                                    "--gtest_random_seed=" + std::to_string(seed_ / 1000)};
};

TEST_F(PackingTest, ProducesTheDocumentedBytes) {
  std::vector<float> values(2 * 256 + 64);
  std::fill_n(values.begin() + 2 * 256 + 32, 32, 0.5F);  // 0x3f000000
  values[2 * 256 + 33] = -0.5F;
  values[2 * 256 + 34] = 0x1.02p-41F;  // 0x2b010000
  values[2 * 256 + 48] = 0;
  Bytes bytes(sizeof(float) * values.size());
  std::memcpy(bytes.data(), values.data(), bytes.size());
  std::vector<int> expected{0, 1, 0b10, 0b11'01'00'00};       // two zero blocks; the second group
  expected.insert(expected.end(), {0b100, 0, 0, 0, 0x01});    // plane 2
  expected.insert(expected.end(), {0x70, 0x0e, 0xef, 0xe1});  // plane 3
  expected.insert(expected.end(), 13, 0xee);
  expected.push_back(0x2b);
  EXPECT_EQ(Pack(bytes), BytesOf(expected));
}

TEST_F(PackingTest, NormalNumbersShrinkAtEveryAlignment) {
  std::mt19937 random(1);
  std::normal_distribution<float> normal(0, 1e-3F);
  Bytes float32(64 * kBlock), autocast(float32.size()), bfloat16(float32.size() / 2);
  for (std::size_t i = 0; i < float32.size() / 4; ++i) {
    const float value = normal(random);
    std::memcpy(&float32[4 * i], &value, 4);
    std::memcpy(&autocast[4 * i + 2], &float32[4 * i + 2], 2);
    std::memcpy(&bfloat16[2 * i], &float32[4 * i + 2], 2);
  }
  for (int shift = 0; shift < 4; ++shift) {
    EXPECT_LT(ShareOf(float32), 0.882) << shift;
    EXPECT_LT(ShareOf(autocast), 0.382) << shift;
    EXPECT_LT(ShareOf(bfloat16), 0.762) << shift;
    for (Bytes* bytes : {&float32, &autocast, &bfloat16}) bytes->erase(bytes->begin());
  }
}

TEST_F(PackingTest, ZerosCostAlmostNothing) {
  for (const Packing packing : {Packing::kZeros, Packing::kAll}) {
    EXPECT_EQ(Pack(Bytes(256 * kBlock + 1), packing), BytesOf({0, 255, 0, 0}));
    Bytes row(16 * kBlock);
    std::ranges::copy(RandomBytes(256), row.begin() + 5 * kBlock + 128);
    EXPECT_EQ(Pack(row, packing).value().size(), 2 + 2 + 256 + 2u);
  }
}

TEST_F(PackingTest, DeclinesWhatItCannotShorten) {
  EXPECT_FALSE(Pack(RandomBytes(64 * kBlock)));
  EXPECT_FALSE(Pack(RandomFloatBytes(64 * kBlock), Packing::kZeros));
  EXPECT_FALSE(Pack(Bytes(64 * kBlock), Packing::kNone));
  EXPECT_FALSE(Pack({}));
}

TEST_F(PackingTest, OnlyZerosArePackedWithoutSimd) {
  EXPECT_EQ(FastPacking() == Packing::kAll, DetectedCpuLevel() != CpuLevel::kScalar);
  SetCpuLevel(CpuLevel::kScalar);
  EXPECT_EQ(FastPacking(), Packing::kZeros);
}

TEST_F(PackingTest, StaysWithinItsOutput) {
  Bytes bytes = RandomFloatBytes(4 * kBlock);
  bytes.resize(6 * kBlock);
  const Bytes expected = Pack(bytes).value();
  ByteStream from = StreamOver(bytes, 0);
  for (std::size_t room = 0; room <= expected.size(); ++room) {
    Bytes memory(room + 64, std::byte{0x5a});
    const auto size = PackBytes(from, std::span(memory).first(room), Packing::kAll);
    EXPECT_EQ(size.has_value(), room == expected.size());
    EXPECT_EQ(std::ranges::count(std::span(memory).last(64), std::byte{0x5a}), 64);
  }
}

// The planes are independent, and a code depends only on its byte and on the plane's largest one.
TEST_F(PackingTest, EveryByteSurvivesBesideEveryExponentInEveryPlane) {
  for (std::size_t plane = 0; plane < 4; ++plane) {
    Bytes bytes(256 * 4 * kBlock);
    for (std::size_t i = 0; i < bytes.size() / 4; ++i) {
      const std::size_t exponent = i / 1024, word = i % 256;
      // The last quarter of a block has 64 of the values, none of them above the exponent.
      const std::size_t value = word < 192 ? exponent : i / 256 % 4 * 64 + word - 192;
      const auto rotated = static_cast<std::uint8_t>(std::min(value, exponent));
      bytes[4 * i + plane] = static_cast<std::byte>(std::rotr(rotated, 1));
    }
    EXPECT_LT(ShareOf(bytes), 0.2);
  }
}

TEST_F(PackingTest, EverySingleBitSurvivesAmongZeros) {
  for (std::size_t bit = 0; bit < 8 * kBlock; ++bit) {
    Bytes bytes(kBlock);
    bytes[bit / 8] = std::byte{1} << bit % 8;
    ASSERT_TRUE(Pack(bytes, bit % 3 == 0 ? Packing::kZeros : Packing::kAll)) << bit;
  }
}

TEST_F(PackingTest, EveryLengthAndAlignmentSurvives) {
  for (std::size_t size = 1; size <= 2 * kBlock + 130; ++size) {
    Bytes bytes = RandomMixedBytes(size, seed_ + size);
    std::fill_n(bytes.begin(), std::min<std::size_t>(size, 8), std::byte{0});  // for the sample
    ASSERT_TRUE(Pack(bytes, Packing::kAll, 0, size % 67) || size < 8) << size;
  }
}

TEST_F(PackingTest, MixedDataInRandomSegmentsSurvives) {
  Random random(seed_);
  int packed = 0;
  for (int round = 0; round < 60; ++round) {
    const Bytes bytes = RandomMixedBytes(random() % (100 * kBlock), random());
    const Packing packing = round % 4 == 0 ? Packing::kZeros : Packing::kAll;
    packed += Pack(bytes, packing, std::size_t{4} << random() % 14, random() % 64) ? 1 : 0;
  }
  EXPECT_GT(packed, 20);
}

TEST_F(PackingTest, RejectsInvalidInput) {
  const auto nibbles = [](int base, int code) {
    std::vector<int> packed{1, 0b11, base};
    packed.insert(packed.end(), 16, code);
    return BytesOf(packed);
  };
  EXPECT_TRUE(Unpack(nibbles(240, 0xff), 128));
  EXPECT_FALSE(Unpack(nibbles(241, 0xff), 128)) << "the base is too large";
  EXPECT_FALSE(Unpack(nibbles(240, 0x11), 128)) << "the escapes are missing";
  EXPECT_FALSE(Unpack(nibbles(240, 0xff), 124)) << "the padding is not zero";
  EXPECT_FALSE(Unpack(BytesOf({0b10, 0}), 128)) << "the group is beyond the end";
  EXPECT_FALSE(Unpack(BytesOf({0, 1}), kBlock)) << "the run is too long";
  EXPECT_FALSE(Unpack(BytesOf({0, 0}), kBlock + 1)) << "a block is missing";
  EXPECT_FALSE(Unpack(BytesOf({0, 0, 0}), kBlock)) << "a byte is left over";
}

TEST_F(PackingTest, AgreesWithTheReferenceOnDamagedInput) {
  Random random(seed_);
  for (int round = 0; round < 2000; ++round) {
    Bytes bytes = RandomMixedBytes(8 + random() % (3 * kBlock), random());
    std::fill_n(bytes.begin(), 8, std::byte{0});
    Bytes packed = Pack(bytes).value();
    EXPECT_FALSE(Unpack(Bytes(packed.begin(), packed.end() - 1), bytes.size()));
    packed[random() % (round % 2 == 0 ? 2 : packed.size())] = static_cast<std::byte>(random());
    Unpack(packed, bytes.size());
  }
}

}  // namespace packing_test
}  // namespace hora
