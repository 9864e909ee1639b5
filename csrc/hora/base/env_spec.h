// Types of the entries in env_table.h. They mirror the spec classes in env_vars.py.
#pragma once

#include <chrono>
#include <span>
#include <string_view>

namespace hora::env {

struct IntegerSpec {
  const char* name;
  long long default_value, low, high;
  long long step;  // valid values are multiples of `step`
};

struct SecondsSpec {
  const char* name;
  int default_seconds;
  double low, high;
  bool zero_is_never;

  constexpr std::chrono::seconds default_value() const {
    return std::chrono::seconds(default_seconds);
  }
};

struct ChoiceSpec {
  const char* name;
  const char* default_value;
  std::span<const std::string_view> choices;
};

// Free text, empty by default.
struct TextSpec {
  const char* name;
};

}  // namespace hora::env
