// ASSERT_OK and EXPECT_OK check `value.ok()`, and print the error if that is false. They evaluate
// their argument once, and accept a message through <<.
#pragma once

#include <gtest/gtest.h>

namespace hora {

template <class T>
::testing::AssertionResult AssertionOfOk(const char* expression, const T& value) {
  if (value.ok()) return ::testing::AssertionSuccess();
  ::testing::AssertionResult failure = ::testing::AssertionFailure() << expression << " is not OK";
  if constexpr (requires { value.ToString(); }) failure << ": " << value.ToString();
  return failure;
}

}  // namespace hora

// The macros are variadic because an argument may contain commas between braces.
#define ASSERT_OK(...) ASSERT_PRED_FORMAT1(::hora::AssertionOfOk, (__VA_ARGS__))
#define EXPECT_OK(...) EXPECT_PRED_FORMAT1(::hora::AssertionOfOk, (__VA_ARGS__))
