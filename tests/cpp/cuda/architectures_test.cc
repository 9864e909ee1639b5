#include "hora/cuda/plugin/architectures.h"

#include <gtest/gtest.h>

namespace hora {
namespace {

TEST(HasKernelsFor, MachineCodeRunsOnLaterMinorVersionsOnly) {
  EXPECT_TRUE(HasKernelsFor("75-real 86-real", 7, 5));
  EXPECT_TRUE(HasKernelsFor("75-real 86-real", 8, 9));
  EXPECT_FALSE(HasKernelsFor("75-real 86-real", 7, 0));
  EXPECT_FALSE(HasKernelsFor("75-real 86-real", 8, 0));
  EXPECT_FALSE(HasKernelsFor("75-real 86-real", 9, 0));
}

TEST(HasKernelsFor, PtxRunsOnAllLaterArchitectures) {
  EXPECT_TRUE(HasKernelsFor("80-real 90", 12, 0));
  EXPECT_TRUE(HasKernelsFor("90-virtual", 10, 3));
  EXPECT_FALSE(HasKernelsFor("80-real 90", 7, 5));
}

TEST(HasKernelsFor, AcceptsEveryGpuIfTheListIsUnknown) {
  EXPECT_TRUE(HasKernelsFor("native", 6, 1));
  EXPECT_TRUE(HasKernelsFor("", 6, 1));
}

}  // namespace
}  // namespace hora
