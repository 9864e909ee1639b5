#include "hora/tensor/shape.h"

#include <algorithm>
#include <utility>

#include "hora/base/format.h"

namespace hora {
namespace {

// Returns -1 if a dimension is negative or the product overflows.
std::int64_t Product(std::span<const std::int64_t> dims) {
  std::int64_t product = 1;
  bool fits = true;
  for (const std::int64_t dim : dims) {
    if (dim == 0) return 0;  // even if the other dimensions overflow
    fits = fits && dim > 0 && !__builtin_mul_overflow(product, dim, &product);
  }
  return fits ? product : -1;
}

}  // namespace

Shape::Shape(std::span<const std::int64_t> dims) : rank_(dims.size()), elements_(Product(dims)) {
  if (rank_ <= kInline) {
    for (std::size_t axis = 0; axis < kInline; ++axis)
      inline_dims_[axis] = axis < rank_ ? dims[axis] : 0;
    return;
  }
  auto all = std::make_unique<std::int64_t[]>(rank_);  // GCC 11 lacks make_shared for arrays
  std::ranges::copy(dims, all.get());
  heap_dims_ = std::move(all);
}

Shape Shape::WithFirstDim(std::int64_t first) const {
  Check(rank_ != 0, "WithFirstDim requires at least one dimension");
  const auto changed = [&](auto all) {
    all.front() = first;
    return Shape(std::span<const std::int64_t>(all).first(rank_));
  };
  return rank_ <= kInline ? changed(inline_dims_)
                          : changed(std::vector(dims().begin(), dims().end()));
}

std::int64_t Shape::elements_per_row() const {
  Check(rank_ != 0, "elements_per_row requires at least one dimension");
  return Shape(dims().subspan(1)).num_elements();
}

std::string Shape::ToString() const { return fmt::format("[{}]", StrJoin(dims())); }

}  // namespace hora
