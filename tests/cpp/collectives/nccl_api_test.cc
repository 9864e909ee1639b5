// Checks at compile time that nccl_api.h matches NCCL's own header. The file is empty if that
// header is not found (from an installed NCCL or PyTorch's nvidia-nccl wheel).
#if HORA_HAS_NCCL_HEADER

#include "hora/collectives/nccl/nccl_api.h"

#include <gtest/gtest.h>
#include <nccl.h>

#include <cstddef>
#include <cstdint>
#include <type_traits>

namespace hora::nccl {
namespace {

// --- Enum values ---------------------------------------------------------------------------------

template <class Declared, class Actual>
constexpr bool HasSameValue(Declared declared, Actual actual) {
  return sizeof(Declared) == sizeof(Actual) &&
         static_cast<int>(declared) == static_cast<int>(actual);
}

static_assert(HasSameValue(Result::kSuccess, ncclSuccess));
static_assert(HasSameValue(Result::kUnhandledCudaError, ncclUnhandledCudaError));
static_assert(HasSameValue(Result::kSystemError, ncclSystemError));
static_assert(HasSameValue(Result::kInternalError, ncclInternalError));
static_assert(HasSameValue(Result::kInvalidArgument, ncclInvalidArgument));
static_assert(HasSameValue(Result::kInvalidUsage, ncclInvalidUsage));
static_assert(HasSameValue(Result::kRemoteError, ncclRemoteError));
static_assert(HasSameValue(Result::kInProgress, ncclInProgress));

static_assert(HasSameValue(DataType::kInt8, ncclInt8));
static_assert(HasSameValue(DataType::kUint8, ncclUint8));
static_assert(HasSameValue(DataType::kInt32, ncclInt32));
static_assert(HasSameValue(DataType::kUint32, ncclUint32));
static_assert(HasSameValue(DataType::kInt64, ncclInt64));
static_assert(HasSameValue(DataType::kUint64, ncclUint64));
static_assert(HasSameValue(DataType::kFloat16, ncclFloat16));
static_assert(HasSameValue(DataType::kFloat32, ncclFloat32));
static_assert(HasSameValue(DataType::kFloat64, ncclFloat64));
static_assert(HasSameValue(DataType::kBfloat16, ncclBfloat16));
#if NCCL_VERSION_CODE >= NCCL_VERSION(2, 24, 0)
static_assert(HasSameValue(DataType::kFloat8e4m3, ncclFloat8e4m3));
static_assert(HasSameValue(DataType::kFloat8e5m2, ncclFloat8e5m2));
#endif

static_assert(HasSameValue(RedOp::kSum, ncclSum));
static_assert(HasSameValue(RedOp::kProd, ncclProd));
static_assert(HasSameValue(RedOp::kMax, ncclMax));
static_assert(HasSameValue(RedOp::kMin, ncclMin));
static_assert(HasSameValue(RedOp::kAvg, ncclAvg));

static_assert(kUndefined == NCCL_CONFIG_UNDEF_INT);

// --- Structs: later versions may only append members ---------------------------------------------

static_assert(sizeof(UniqueId) == sizeof(ncclUniqueId));
static_assert(offsetof(Config, size) == offsetof(ncclConfig_t, size));
static_assert(offsetof(Config, magic) == offsetof(ncclConfig_t, magic));
static_assert(offsetof(Config, version) == offsetof(ncclConfig_t, version));
static_assert(offsetof(Config, blocking) == offsetof(ncclConfig_t, blocking));
static_assert(offsetof(Config, cga_cluster_size) == offsetof(ncclConfig_t, cgaClusterSize));
static_assert(offsetof(Config, min_ctas) == offsetof(ncclConfig_t, minCTAs));
static_assert(offsetof(Config, max_ctas) == offsetof(ncclConfig_t, maxCTAs));
static_assert(offsetof(Config, net_name) == offsetof(ncclConfig_t, netName));
static_assert(offsetof(Config, split_share) == offsetof(ncclConfig_t, splitShare));
static_assert(sizeof(Config) <= sizeof(ncclConfig_t));

// --- Functions: same parameter count and calling convention --------------------------------------

template <class Declared, class Actual>
constexpr bool IsPassedAs() {
  if constexpr (std::is_pointer_v<Declared> || std::is_pointer_v<Actual>) {
    return std::is_pointer_v<Declared> && std::is_pointer_v<Actual>;
  } else if constexpr (std::is_class_v<Declared>) {
    return std::is_same_v<Declared, UniqueId> && std::is_same_v<Actual, ncclUniqueId>;
  } else if constexpr (std::is_enum_v<Declared>) {
    return std::is_enum_v<Actual> && sizeof(Declared) == sizeof(Actual);
  } else {
    return std::is_same_v<Declared, Actual>;
  }
}

template <class Declared, class Actual>
struct SameSignature : std::false_type {};
template <class DeclaredResult, class... Declared, class ActualResult, class... Actual>
requires(sizeof...(Declared) ==
         sizeof...(Actual)) struct SameSignature<DeclaredResult (*)(Declared...),
                                                 ActualResult (*)(Actual...)>
    : std::bool_constant<IsPassedAs<DeclaredResult, ActualResult>() &&
                         (IsPassedAs<Declared, Actual>() && ...)> {
};

#define HORA_CHECK_SIGNATURE(member, function) \
  static_assert(SameSignature<decltype(Api::member), decltype(&(function))>::value, #function)

HORA_CHECK_SIGNATURE(get_version, ncclGetVersion);
HORA_CHECK_SIGNATURE(get_unique_id, ncclGetUniqueId);
HORA_CHECK_SIGNATURE(init_rank_config, ncclCommInitRankConfig);
HORA_CHECK_SIGNATURE(finalize, ncclCommFinalize);
HORA_CHECK_SIGNATURE(destroy, ncclCommDestroy);
HORA_CHECK_SIGNATURE(abort, ncclCommAbort);
HORA_CHECK_SIGNATURE(get_async_error, ncclCommGetAsyncError);
HORA_CHECK_SIGNATURE(get_error_string, ncclGetErrorString);
HORA_CHECK_SIGNATURE(get_last_error, ncclGetLastError);
HORA_CHECK_SIGNATURE(group_start, ncclGroupStart);
HORA_CHECK_SIGNATURE(group_end, ncclGroupEnd);
HORA_CHECK_SIGNATURE(all_reduce, ncclAllReduce);
HORA_CHECK_SIGNATURE(reduce, ncclReduce);
HORA_CHECK_SIGNATURE(reduce_scatter, ncclReduceScatter);
HORA_CHECK_SIGNATURE(all_gather, ncclAllGather);
HORA_CHECK_SIGNATURE(broadcast, ncclBroadcast);
HORA_CHECK_SIGNATURE(send, ncclSend);
HORA_CHECK_SIGNATURE(recv, ncclRecv);
#if NCCL_VERSION_CODE >= NCCL_VERSION(2, 18, 0)
#endif
#if NCCL_VERSION_CODE >= NCCL_VERSION(2, 19, 0)
HORA_CHECK_SIGNATURE(mem_alloc, ncclMemAlloc);
HORA_CHECK_SIGNATURE(mem_free, ncclMemFree);
HORA_CHECK_SIGNATURE(register_buffer, ncclCommRegister);
HORA_CHECK_SIGNATURE(deregister_buffer, ncclCommDeregister);
#endif

#undef HORA_CHECK_SIGNATURE

// NCCL's header exposes the magic number only through the initializer macro.
TEST(NcclApi, ConfigMagicMatchesHeader) {
  const ncclConfig_t actual = NCCL_CONFIG_INITIALIZER;
  EXPECT_EQ(actual.magic, kConfigMagic);
}

}  // namespace
}  // namespace hora::nccl

#endif  // HORA_HAS_NCCL_HEADER
