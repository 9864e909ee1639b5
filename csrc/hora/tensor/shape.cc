#include "hora/tensor/shape.h"

#include <algorithm>
#include <utility>

namespace hora {
namespace {

// -1 where a dimension is negative, or the product has more than 63 bits.
std::int64_t Product(std::span<const std::int64_t> dims) {
  std::int64_t product = 1;
  bool fits = true;
  for (const std::int64_t dim : dims) {
    if (dim == 0) return 0;  // whatever the other ones multiply to
    fits = fits && dim > 0 && !__builtin_mul_overflow(product, dim, &product);
  }
  return fits ? product : -1;
}

}  // namespace

Shape::Shape(std::span<const std::int64_t> dims) : rank_(dims.size()), elements_(Product(dims)) {
  if (rank_ <= kInline) {
    for (std::size_t axis = 0; axis < kInline; ++axis) few_[axis] = axis < rank_ ? dims[axis] : 0;
    return;
  }
  auto all = std::make_shared<std::int64_t[]>(rank_);
  std::ranges::copy(dims, all.get());
  many_ = std::move(all);
}

Shape Shape::WithFirstDim(std::int64_t first) const {
  Check(rank_ != 0, "a scalar has no first dimension to replace");
  const auto changed = [&](auto all) {
    all.front() = first;
    return Shape(std::span<const std::int64_t>(all).first(rank_));
  };
  return rank_ <= kInline ? changed(few_) : changed(std::vector(dims().begin(), dims().end()));
}

std::int64_t Shape::elements_per_row() const {
  Check(rank_ != 0, "a scalar has no rows");
  return Shape(dims().subspan(1)).num_elements();
}

std::string Shape::ToString() const {
  std::string text = "[";
  for (const std::int64_t dim : dims()) {
    if (text.size() > 1) text += ", ";
    text += std::to_string(dim);
  }
  return text + "]";
}

}  // namespace hora
