// The format of horarun's messages and of the entries of a bootstrap store.
//
// The other side of both is Python, which has JSON but no FlatBuffers, and the JSON parser of
// FlatBuffers is not among its headers.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace hora::bootstrap {

// A JSON object whose values are booleans, integers, strings, or lists of integers or strings.
class JsonObject {
 public:
  // Accepts untrusted input. Returns nullopt unless `text` is such an object.
  static std::optional<JsonObject> Parse(std::string_view text);
  // Returns the object on one line.
  std::string ToString() const;

  std::size_t size() const { return values_.size(); }

  // Returns false if the field is absent, has another type or is out of range. T is bool, int,
  // int64_t, string, or a vector of int or string.
  template <class T>
  bool Read(std::string_view name, T& value) const;

  JsonObject& SetBool(const std::string& name, bool value);
  JsonObject& Set(const std::string& name, std::int64_t value);
  JsonObject& Set(const std::string& name, std::string_view value);
  JsonObject& Set(const std::string& name, const std::vector<int>& value);

  friend bool operator==(const JsonObject&, const JsonObject&) = default;

 private:
  std::map<std::string, std::string, std::less<>> values_;  // each value as JSON text
};

}  // namespace hora::bootstrap
