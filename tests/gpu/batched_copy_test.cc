// Compares the GPU's batched copies with the CPU kernels.
#include <algorithm>
#include <cstring>
#include <random>
#include <vector>

#include "gpu/gpu_fixture.h"
#include "simulated_device/simulated_device.h"

namespace hora {
namespace {

struct SegmentSpec {
  std::size_t from, to;  // byte offsets
  std::uint64_t elements;
};

class CopyManyTest : public GpuTest {
 protected:
  // Random bits include NaNs, infinities and subnormals.
  std::vector<std::byte> RandomBytes(std::size_t count) {
    std::vector<std::byte> bytes(count);
    for (std::byte& byte : bytes) byte = static_cast<std::byte>(random_());
    return bytes;
  }

  // Runs the reference copy on the simulated device.
  static void OnCpu(std::span<const SegmentCopy> segments, const ElementCopy& element) {
    const auto cpu = std::make_shared<SimulatedDevice>();
    auto stream = OwnedStream::Create(cpu, 0, false);
    const auto events = std::make_shared<EventPool>(cpu, 0);
    const auto event = events->Take();
    ASSERT_TRUE(stream && event);
    Expect(cpu->CopyMany(segments, element, stream->get()));
    Expect(cpu->Record(**event, stream->get()));
    Expect(cpu->Await(**event, Soon()));
  }

  void Check(const std::vector<SegmentSpec>& segments, const ElementCopy& element) {
    std::size_t from_bytes = 0, to_bytes = 0;
    for (const SegmentSpec& segment : segments) {
      from_bytes = std::max(from_bytes, segment.from + segment.elements * SizeOf(element.dtype));
      to_bytes = std::max(to_bytes, segment.to + segment.elements * SizeOf(element.dtype));
    }
    const std::vector<std::byte> source = RandomBytes(from_bytes + 16);
    std::vector<std::byte> expected(to_bytes + 64, std::byte{0xCD});
    std::byte* const from = Upload(source);
    std::byte* const to = Upload(expected);
    std::vector<SegmentCopy> on_gpu, on_cpu;
    for (const SegmentSpec& segment : segments) {
      on_gpu.push_back({from + segment.from, to + segment.to, segment.elements});
      on_cpu.push_back(
          {source.data() + segment.from, expected.data() + segment.to, segment.elements});
    }
    OnCpu(on_cpu, element);
    Expect(gpu_->CopyMany(on_gpu, element, stream()));
    const std::vector<std::byte> result = Download(to, expected.size());
    const auto differ = std::mismatch(result.begin(), result.end(), expected.begin());
    ASSERT_TRUE(differ.first == result.end())
        << ToString(element.dtype) << " · " << element.scale << " / " << element.divisor
        << ": byte " << differ.first - result.begin();
  }

  // Returns consecutive segments with random gaps, which produce all alignments.
  std::vector<SegmentSpec> RandomSegments(DType dtype, std::size_t count) {
    std::vector<SegmentSpec> segments;
    std::size_t from_at = 0, to_at = 0;
    for (std::size_t i = 0; i < count; ++i) {
      const std::uint64_t elements = random_() % 10 == 0 ? random_() % 30'000 : random_() % 70;
      segments.push_back({from_at, to_at, elements});
      from_at += (elements + random_() % 3) * SizeOf(dtype);
      to_at += (elements + random_() % 3) * SizeOf(dtype);
    }
    return segments;
  }

  std::mt19937 random_{99};
};

TEST_F(CopyManyTest, CopiesEveryType) {
  for (int dtype = 0; dtype < kDTypeCount; ++dtype) {
    const auto type = static_cast<DType>(dtype);
    Check(RandomSegments(type, 100), {.dtype = type});
  }
}

TEST_F(CopyManyTest, ScalesAllFloatsThatNcclReduces) {
  for (const DType dtype : {DType::kFloat16, DType::kBFloat16, DType::kFloat32, DType::kFloat64,
                            DType::kFloat8E4M3FN, DType::kFloat8E5M2}) {
    for (const double scale : {1.0, 0.3, -2.0, 1e30}) {
      for (const int divisor : {1, 3}) {
        Check(RandomSegments(dtype, 60), {.dtype = dtype, .scale = scale, .divisor = divisor});
      }
    }
  }
}

TEST_F(CopyManyTest, CopiesAtAnyAddress) {
  for (std::size_t from = 0; from < 16; ++from) {
    for (std::size_t to = 0; to < 16; ++to) Check({{from, to, 40'000}}, {.dtype = DType::kUInt8});
  }
  for (std::size_t shift = 0; shift < 8; ++shift) {  // also misaligned elements
    Check({{shift, 0, 5000}}, {.dtype = DType::kFloat32, .divisor = 3});
    Check({{0, shift, 5000}}, {.dtype = DType::kFloat16, .divisor = 3});
  }
}

TEST_F(CopyManyTest, CopiesThousandsOfSegments) {
  for (const std::size_t count : {0u, 1u, 63u, 64u, 65u, 1023u, 1024u, 1025u, 5000u}) {
    Check(RandomSegments(DType::kFloat32, count), {});
    Check(RandomSegments(DType::kBFloat16, count), {.dtype = DType::kBFloat16, .divisor = 3});
  }
}

TEST_F(CopyManyTest, CopiesMoreThanFourGigabytes) {
  constexpr std::uint64_t kBytes = (std::uint64_t{1} << 32) + 12'345;
  DeviceBuffer from(gpu_, 0), to(gpu_, 0);
  const auto source = from.Reserve(kBytes), destination = to.Reserve(kBytes);
  if (!source || !destination) GTEST_SKIP() << "not that much memory";
  const std::byte zero{0}, one{1};
  Expect(gpu_->Fill(source->data(), {&one, 1}, kBytes, stream()));
  Expect(gpu_->Fill(destination->data(), {&zero, 1}, kBytes, stream()));
  const SegmentCopy segment{source->data(), destination->data(), kBytes};
  Expect(gpu_->CopyMany({&segment, 1}, {.dtype = DType::kInt8}, stream()));
  EXPECT_EQ(Download(destination->data() + kBytes - 20'000, 20'000),
            std::vector<std::byte>(20'000, one));
}

TEST_F(CopyManyTest, ScalesInPlace) {
  std::vector<float> values(100'001, 3.0f);
  std::vector<std::byte> bytes(values.size() * 4);
  std::memcpy(bytes.data(), values.data(), bytes.size());
  std::byte* const memory = Upload(bytes);
  const SegmentCopy segment{memory, memory, values.size()};
  Expect(gpu_->CopyMany({&segment, 1}, {.scale = 2.0}, stream()));
  std::fill(values.begin(), values.end(), 6.0f);
  std::memcpy(bytes.data(), values.data(), bytes.size());
  EXPECT_EQ(Download(memory, bytes.size()), bytes);
}

TEST_F(CopyManyTest, RejectsScaledIntegers) {
  std::byte* const memory = Upload(std::vector<std::byte>(100));
  const SegmentCopy segment{memory, memory, 1};
  const Status status =
      gpu_->CopyMany({&segment, 1}, {.dtype = DType::kInt32, .scale = 2.0}, stream());
  EXPECT_EQ(status.code(), StatusCode::kResource);
}

TEST_F(CopyManyTest, FillsAnyAddress) {
  for (const std::size_t element_bytes : {1u, 2u, 4u, 8u, 16u}) {
    std::vector<std::byte> element(element_bytes);
    for (std::byte& byte : element) byte = static_cast<std::byte>(random_());
    for (std::size_t shift = 0; shift < 16; ++shift) {
      std::vector<std::byte> expected(element_bytes * 5000 + 64);
      std::byte* const memory = Upload(expected);
      Expect(gpu_->Fill(memory + shift, element, 5000, stream()));
      for (std::size_t i = 0; i < element_bytes * 5000; ++i) {
        expected[shift + i] = element[i % element_bytes];
      }
      ASSERT_EQ(Download(memory, expected.size()), expected);
    }
  }
}

}  // namespace
}  // namespace hora
