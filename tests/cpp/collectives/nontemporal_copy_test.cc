#include "hora/collectives/shm/nontemporal_copy.h"

#include "collectives/shm_group.h"
#include "support/deadline.h"

namespace hora {
namespace {

Bytes Sent(std::uint64_t bytes, int from, int to) {
  return RandomBytes(bytes, static_cast<std::uint64_t>(from * 64 + to));
}

// An alltoall in which each rank sends slightly more than `bytes` to each rank, in `count`
// segments.
struct Exchange {
  Exchange(int rank, int size, std::size_t bytes, int count) : rank_(rank) {
    for (int from = 0; from < size; ++from) {
      for (int to = 0; to < size; ++to) matrix_.push_back(Length(bytes, from, to));
    }
    for (int other = 0; other < size; ++other) {
      inputs_.emplace_back(Sent(Length(bytes, rank, other), rank, other), count, 1, other);
      outputs_.emplace_back(Bytes(Length(bytes, other, rank)), count + 1, 1, other + 9);
    }
  }

  static std::size_t Length(std::size_t bytes, int from, int to) {
    return bytes + static_cast<std::size_t>(3 * from + to);
  }
  CollectiveCall Call() { return AlltoallCall(matrix_, StreamsOf(inputs_), StreamsOf(outputs_)); }
  bool IsCorrect() const {
    for (std::size_t other = 0; other < outputs_.size(); ++other) {
      const Bytes contents = outputs_[other].Contents();
      if (contents != Sent(contents.size(), static_cast<int>(other), rank_)) return false;
    }
    return true;
  }

 private:
  int rank_;
  std::vector<std::uint64_t> matrix_;
  std::vector<SegmentedBuffer> inputs_, outputs_;
};

TEST(CopyNonTemporal, CopiesAtAnyAlignment) {
  constexpr std::size_t kMaxCopyBytes = 40000;
  const Bytes source = RandomBytes(kMaxCopyBytes + 64, 5);
  for (const std::size_t count : {0, 1, 63, 64, 130, 4096, 16384, 16385, 39999}) {
    for (const std::size_t from : {0, 1, 20}) {
      for (const std::size_t to : {0, 1, 16, 63}) {
        Bytes expected(kMaxCopyBytes + 128, std::byte{0xee});
        std::copy_n(source.begin() + static_cast<std::ptrdiff_t>(from), count,
                    expected.begin() + static_cast<std::ptrdiff_t>(to));
        for (const LineOrder order : {LineOrder::kInterleavedPages, LineOrder::kSequential}) {
          Bytes target(kMaxCopyBytes + 128, std::byte{0xee});
          CopyNonTemporal(order, target.data() + to, source.data() + from, count);
          EXPECT_TRUE(target == expected) << count << " bytes from " << from << " to " << to;
        }
      }
    }
  }
}

TEST(CopyNonTemporal, WritesLargeResultsCorrectly) {
  constexpr std::size_t kLarge = kNonTemporalMinBytes / 2 + 12345;
  ShmGroup group(2, 1u << 20, kLongTimeout);
  group.RunOk([&](int rank, ShmBackend& backend) {
    Exchange exchange(rank, 2, kLarge, 3);
    CollectiveCall call = exchange.Call();
    Status status = backend.Execute(call);
    EXPECT_TRUE(exchange.IsCorrect()) << "rank " << rank;
    if (!status.ok()) return status;
    SegmentedBuffer in(Sent(kLarge, rank, 0), 2, 1, 3);
    std::vector<SegmentedBuffer> outputs(2, SegmentedBuffer(Bytes(kLarge), 2, 1, 4));
    call = AllgatherCall(in.Stream(), StreamsOf(outputs));
    status = backend.Execute(call);
    for (int q = 0; q < 2; ++q) EXPECT_TRUE(outputs[q].Contents() == Sent(kLarge, q, 0));
    return status;
  });
}

}  // namespace
}  // namespace hora
