#include "hora/tensor/compression.h"

#include <gtest/gtest.h>

namespace hora {
namespace {

TEST(Compression, ToStringDescribesAllOptions) {
  EXPECT_EQ(ToString(Compression{}), "none");
  EXPECT_EQ(ToString(Compression{.codec = Codec::kInt8, .feedback = true}), "int8 with feedback");
  EXPECT_EQ(ToString(Compression{.codec = Codec::kTopK, .inside_hosts = true, .share = 0.015f}),
            "top 1.5 %, also inside hosts");
}

TEST(Compression, OnlyTopKHasAShare) {
  EXPECT_TRUE(IsValid({}));
  EXPECT_TRUE(IsValid({.codec = Codec::kTopK, .share = 0.5f}));
  EXPECT_FALSE(IsValid({.codec = Codec::kTopK}));
  EXPECT_FALSE(IsValid({.codec = Codec::kTopK, .share = 0.6f}));
  EXPECT_FALSE(IsValid({.codec = Codec::kInt8, .share = 0.1f}));
  EXPECT_FALSE(IsValid({.codec = static_cast<Codec>(kCodecCount)}));
}

}  // namespace
}  // namespace hora
