// Tests the real NCCL with a single rank. tests/cpp/collectives runs the same checks against the
// fake NCCL, without a GPU.
#include <cstdlib>
#include <thread>

#include "collectives/nccl_single_rank.h"
#include "gpu/gpu_fixture.h"

namespace hora {
namespace {

class NcclGpuTest : public GpuTest {
 protected:
  void SetUp() override {
    GpuTest::SetUp();
    if (IsSkipped() || HasFatalFailure()) return;
    const char* const named = std::getenv("HORA_NCCL_LIBRARY");
    const auto library = NcclLibrary::Open({named == nullptr ? "libnccl.so.2" : named});
    if (!library) GTEST_SKIP() << library.error().message() << "; set HORA_NCCL_LIBRARY";
    nccl_ = *library;
  }

  std::shared_ptr<const NcclLibrary> nccl_;
};

TEST_F(NcclGpuTest, SingleRankPassesConformance) { ExpectNcclSingleRankConformance(gpu_, nccl_); }

TEST_F(NcclGpuTest, PreservesTheCallersDevice) {
  if (gpu_->device_count() < 2) GTEST_SKIP() << "there is one GPU only";
  std::thread caller([&] {  // a new thread, because the current device is per thread
    NcclSingleRank group(gpu_, nccl_);
    ASSERT_TRUE(group.is_valid());
    Expect(gpu_->MakeCurrent(1));
    float value = 1;
    const ByteStream stream({std::as_writable_bytes(std::span(&value, 1))});
    CollectiveCall call = AllreduceCall(Params(DType::kFloat32, ReduceOp::kSum), 1, stream, stream);
    Expect(group.backend(0).Execute(call));
    EXPECT_EQ(*gpu_->Current(), 1);
  });
  caller.join();
}

}  // namespace
}  // namespace hora
