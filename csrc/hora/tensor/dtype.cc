#include "hora/tensor/dtype.h"

#include <array>

#include "hora/base/check.h"

namespace hora {
namespace {

enum class Category : std::uint8_t { kInvalid, kInteger, kFloatingPoint, kBool, kComplex, kFloat8 };

struct Traits {
  std::string_view name;
  std::size_t bytes = 0;
  Category category = Category::kInvalid;
};

constexpr Traits TraitsOf(DType dtype) {
  switch (dtype) {
    case DType::kUInt8:
      return {"uint8", 1, Category::kInteger};
    case DType::kInt8:
      return {"int8", 1, Category::kInteger};
    case DType::kUInt16:
      return {"uint16", 2, Category::kInteger};
    case DType::kInt16:
      return {"int16", 2, Category::kInteger};
    case DType::kUInt32:
      return {"uint32", 4, Category::kInteger};
    case DType::kInt32:
      return {"int32", 4, Category::kInteger};
    case DType::kUInt64:
      return {"uint64", 8, Category::kInteger};
    case DType::kInt64:
      return {"int64", 8, Category::kInteger};
    case DType::kFloat16:
      return {"float16", 2, Category::kFloatingPoint};
    case DType::kBFloat16:
      return {"bfloat16", 2, Category::kFloatingPoint};
    case DType::kFloat32:
      return {"float32", 4, Category::kFloatingPoint};
    case DType::kFloat64:
      return {"float64", 8, Category::kFloatingPoint};
    case DType::kBool:
      return {"bool", 1, Category::kBool};
    case DType::kComplex64:
      return {"complex64", 8, Category::kComplex};
    case DType::kComplex128:
      return {"complex128", 16, Category::kComplex};
    case DType::kFloat8E4M3FN:
      return {"float8_e4m3fn", 1, Category::kFloat8};
    case DType::kFloat8E4M3FNUZ:
      return {"float8_e4m3fnuz", 1, Category::kFloat8};
    case DType::kFloat8E5M2:
      return {"float8_e5m2", 1, Category::kFloat8};
    case DType::kFloat8E5M2FNUZ:
      return {"float8_e5m2fnuz", 1, Category::kFloat8};
    case DType::kFloat8E8M0FNU:
      return {"float8_e8m0fnu", 1, Category::kFloat8};
    case DType::kComplex32:
      return {"complex32", 4, Category::kComplex};
  }
  return {};
}

static_assert(TraitsOf(static_cast<DType>(kDTypeCount)).category == Category::kInvalid,
              "kDTypeCount must count every DType");

// SizeOf is on the path of every operation, so it reads a table.
constexpr auto kTraits = [] {
  std::array<Traits, kDTypeCount> traits;
  for (std::size_t i = 0; i < traits.size(); ++i) traits[i] = TraitsOf(static_cast<DType>(i));
  return traits;
}();

const Traits& CheckedTraitsOf(DType dtype) {
  const auto index = static_cast<std::size_t>(dtype);
  Check(index < kTraits.size(), "the dtype must be valid");
  return kTraits[index];
}

}  // namespace

std::size_t SizeOf(DType dtype) { return CheckedTraitsOf(dtype).bytes; }

std::string_view ToString(DType dtype) { return CheckedTraitsOf(dtype).name; }

bool IsInteger(DType dtype) { return TraitsOf(dtype).category == Category::kInteger; }

bool IsFloatingPoint(DType dtype) { return TraitsOf(dtype).category == Category::kFloatingPoint; }

bool IsReducible(DType dtype) {
  return IsInteger(dtype) || IsFloatingPoint(dtype) || dtype == DType::kBool;
}

}  // namespace hora
