#include "hora/membership/bootstrap/json_object.h"

#include <algorithm>
#include <charconv>

#include "hora/base/format.h"

namespace hora::bootstrap {
namespace {

// Each function named Take removes one item from the start of `input`, or returns false.

void SkipSpaces(std::string_view& input) {
  input.remove_prefix(std::min(input.size(), input.find_first_not_of(" \t\r\n")));
}

bool TakeToken(std::string_view& input, std::string_view token) {
  SkipSpaces(input);
  if (!input.starts_with(token)) return false;
  input.remove_prefix(token.size());
  return true;
}

bool Take(std::string_view& input, bool& value) {
  value = TakeToken(input, "true");
  return value || TakeToken(input, "false");
}

template <class Integer>
bool Take(std::string_view& input, Integer& value) {
  SkipSpaces(input);
  const auto [stop, error] = std::from_chars(input.data(), input.data() + input.size(), value);
  input.remove_prefix(static_cast<std::size_t>(stop - input.data()));
  return error == std::errc();
}

// Takes a UTF-16 code unit, written as a backslash, "u" and four hexadecimal digits.
bool TakeCodeUnit(std::string_view& input, unsigned& unit) {
  if (input.size() < 6 || !input.starts_with("\\u")) return false;
  const char* const end = input.data() + 6;
  if (std::from_chars(input.data() + 2, end, unit, 16).ptr != end) return false;
  input.remove_prefix(6);
  return true;
}

void AppendUtf8(unsigned code, std::string& text) {
  constexpr unsigned kFirstByte[] = {0x00, 0xC0, 0xE0, 0xF0};
  const int following = code < 0x80 ? 0 : code < 0x800 ? 1 : code < 0x10000 ? 2 : 3;
  text += static_cast<char>(kFirstByte[following] | code >> (6 * following));
  for (int shift = 6 * (following - 1); shift >= 0; shift -= 6) {
    text += static_cast<char>(0x80 | ((code >> shift) & 0x3F));
  }
}

bool TakeEscape(std::string_view& input, std::string& text) {
  if (unsigned code = 0; TakeCodeUnit(input, code)) {
    std::string_view rest = input;
    if (unsigned low = 0; code >> 10 == 0x36 && TakeCodeUnit(rest, low) && low >> 10 == 0x37) {
      code = 0x10000 + ((code & 0x3FF) << 10) + (low & 0x3FF);  // a surrogate pair
      input = rest;
    }
    AppendUtf8(code >= 0xD800 && code < 0xE000 ? 0xFFFD : code, text);
    return true;
  }
  constexpr std::string_view kLetters = "\"\\/bfnrt";
  constexpr std::string_view kCharacters = "\"\\/\b\f\n\r\t";
  const std::size_t index = input.size() < 2 ? kLetters.npos : kLetters.find(input[1]);
  if (index == kLetters.npos) return false;
  text += kCharacters[index];
  input.remove_prefix(2);
  return true;
}

bool Take(std::string_view& input, std::string& text) {
  if (!TakeToken(input, "\"")) return false;
  text.clear();
  while (!input.empty() && input[0] != '"') {
    if (input[0] == '\\') {
      if (!TakeEscape(input, text)) return false;
    } else {
      text += input[0];
      input.remove_prefix(1);
    }
  }
  return TakeToken(input, "\"");
}

template <class Item>
bool Take(std::string_view& input, std::vector<Item>& items) {
  if (!TakeToken(input, "[")) return false;
  items.clear();
  if (TakeToken(input, "]")) return true;
  do {
    if (!Take(input, items.emplace_back())) return false;
  } while (TakeToken(input, ","));
  return TakeToken(input, "]");
}

// Takes a value of type T as JSON text. Leaves `input` unchanged on failure.
template <class T>
bool TakeJsonOf(std::string_view& input, std::string& json) {
  std::string_view rest = input;
  if (T value{}; !Take(rest, value)) return false;
  json = input.substr(0, input.size() - rest.size());
  input = rest;
  return true;
}

bool TakeJson(std::string_view& input, std::string& json) {
  SkipSpaces(input);
  return TakeJsonOf<bool>(input, json) || TakeJsonOf<std::int64_t>(input, json) ||
         TakeJsonOf<std::string>(input, json) || TakeJsonOf<std::vector<int>>(input, json) ||
         TakeJsonOf<std::vector<std::string>>(input, json);
}

std::string JsonString(std::string_view text) {
  std::string json = "\"";
  for (const char each : text) {
    if (static_cast<unsigned char>(each) < 0x20) {
      json += fmt::format("\\u{:04x}", static_cast<int>(each));
    } else {
      if (each == '"' || each == '\\') json += '\\';
      json += each;
    }
  }
  return json + '"';
}

}  // namespace

std::optional<JsonObject> JsonObject::Parse(std::string_view text) {
  JsonObject object;
  if (!TakeToken(text, "{")) return std::nullopt;
  while (!TakeToken(text, "}")) {
    std::string name;
    if ((object.size() > 0 && !TakeToken(text, ",")) || !Take(text, name) ||
        !TakeToken(text, ":") || !TakeJson(text, object.values_[name])) {
      return std::nullopt;
    }
  }
  SkipSpaces(text);
  if (!text.empty()) return std::nullopt;
  return object;
}

std::string JsonObject::ToString() const {
  std::vector<std::string> fields;
  for (const auto& [name, json] : values_) fields.push_back(JsonString(name) + ": " + json);
  return "{" + StrJoin(fields) + "}";
}

template <class T>
bool JsonObject::Read(std::string_view name, T& value) const {
  const auto found = values_.find(name);
  if (found == values_.end()) return false;
  std::string_view json = found->second;
  return Take(json, value);
}

template bool JsonObject::Read(std::string_view, bool&) const;
template bool JsonObject::Read(std::string_view, int&) const;
template bool JsonObject::Read(std::string_view, std::int64_t&) const;
template bool JsonObject::Read(std::string_view, std::string&) const;
template bool JsonObject::Read(std::string_view, std::vector<int>&) const;
template bool JsonObject::Read(std::string_view, std::vector<std::string>&) const;

JsonObject& JsonObject::SetBool(const std::string& name, bool value) {
  values_[name] = value ? "true" : "false";
  return *this;
}

JsonObject& JsonObject::Set(const std::string& name, std::int64_t value) {
  values_[name] = std::to_string(value);
  return *this;
}

JsonObject& JsonObject::Set(const std::string& name, std::string_view value) {
  values_[name] = JsonString(value);
  return *this;
}

JsonObject& JsonObject::Set(const std::string& name, const std::vector<int>& value) {
  values_[name] = fmt::format("[{}]", StrJoin(value));
  return *this;
}

}  // namespace hora::bootstrap
