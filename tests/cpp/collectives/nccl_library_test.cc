// Tests which libnccl is loaded, and the errors if none is usable.
#include "hora/collectives/nccl/nccl_library.h"

#include <initializer_list>

#include "collectives/nccl_ranks.h"

namespace hora {
namespace {

constexpr const char* kNotLoaded = "no such library";

void ExpectOpenFails(const std::vector<std::string>& candidates, StatusCode code,
                     std::initializer_list<const char*> parts) {
  const auto opened = NcclLibrary::Open(candidates, kNotLoaded);
  ASSERT_FALSE(opened);
  EXPECT_EQ(opened.error().code(), code);
  for (const char* part : parts) {
    EXPECT_NE(opened.error().message().find(part), std::string::npos) << opened.error().message();
  }
}

TEST(NcclLibrary, UsesFirstCandidateThatLoads) {
  const auto library =
      NcclLibrary::Open({"/nowhere/libnccl.so.2", HORA_FAKE_NCCL, HORA_PARTIAL_NCCL}, kNotLoaded);
  ASSERT_TRUE(library) << library.error().ToString();
  EXPECT_EQ((*library)->version(), 22809);
  EXPECT_TRUE((*library)->description().starts_with("NCCL 2.28.9 (/"));
  EXPECT_TRUE((*library)->description().ends_with("/" HORA_FAKE_NCCL ")"));
  EXPECT_NE((*library)->api().register_buffer, nullptr);
}

TEST(NcclLibrary, PrefersAlreadyLoadedLibrary) {
  const auto loaded = FakeNccl();
  const auto library = NcclLibrary::Open({HORA_PARTIAL_NCCL}, HORA_FAKE_NCCL);
  ASSERT_TRUE(library) << library.error().ToString();
  EXPECT_EQ((*library)->api().all_reduce, loaded->api().all_reduce);
}

TEST(NcclLibrary, NotFoundErrorListsAllCandidates) {
  ExpectOpenFails({"/nowhere/libnccl.so.2", "libnccl-missing.so"}, StatusCode::kResource,
                  {kNotLoaded, "/nowhere/libnccl.so.2", "libnccl-missing.so", "pip install"});
  ExpectOpenFails({}, StatusCode::kResource, {kNotLoaded, "pip install"});
}

TEST(NcclLibrary, RejectsOtherLibrary) {
  ExpectOpenFails({"libm.so.6"}, StatusCode::kResource, {"libm.so.6", "is it NCCL?"});
}

TEST(NcclLibrary, RejectsOldVersion) {
  FakeNcclControls().version = 21705;
  ExpectOpenFails({HORA_FAKE_NCCL}, StatusCode::kInvalidArgument,
                  {"NCCL 2.17.5", HORA_FAKE_NCCL, "too old", "2.18.0"});
  FakeNcclControls().version = 22809;
}

TEST(NcclLibrary, RejectsLibraryWithMissingSymbol) {
  ExpectOpenFails({HORA_PARTIAL_NCCL}, StatusCode::kResource,
                  {"NCCL 2.28.9", HORA_PARTIAL_NCCL, "lacks ncclGetUniqueId"});
}

}  // namespace
}  // namespace hora
