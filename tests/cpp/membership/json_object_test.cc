#include "hora/membership/bootstrap/json_object.h"

#include <gtest/gtest.h>

#include <string>

namespace hora::bootstrap {
namespace {

// Python's json.dumps writes these escapes.
TEST(JsonObjectTest, DecodesEscapesAndEncodesThemAgain) {
  const auto json = JsonObject::Parse(R"({"a": "\"\\\n\u0000\u00e4\u2026\ud83d\ude00\udcff"})");
  const std::string expected = std::string("\"\\\n") + '\0' + "ä…\U0001F600\uFFFD";
  std::string text;
  EXPECT_TRUE(json.value().Read("a", text));
  EXPECT_EQ(text, expected);
  EXPECT_TRUE(JsonObject::Parse(JsonObject().Set("b", expected).ToString())->Read("b", text));
  EXPECT_EQ(text, expected);
}

TEST(JsonObjectTest, RejectsMalformedText) {
  for (const char* text : {"", "{", "{}x", R"({"a": 1,})", R"({"a": 1 "b": 2})", R"({"a": 1.5})",
                           R"({"a": "\u12"})", R"({"a": "\x"})", R"({"a": "b})", R"({"a": [1,]})",
                           R"({"a": [[]]})", R"({"a": 99999999999999999999})"}) {
    EXPECT_FALSE(JsonObject::Parse(text)) << text;
  }
}

TEST(JsonObjectTest, ReadFailsForAnotherTypeOrANumberOutOfRange) {
  const auto json = JsonObject::Parse(R"({"large": 4294967297, "text": "1", "flag": true})");
  int number = 0;
  for (const char* name : {"large", "text", "flag", "absent"}) {
    EXPECT_FALSE(json.value().Read(name, number)) << name;
  }
}

}  // namespace
}  // namespace hora::bootstrap
