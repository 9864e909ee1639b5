// Tensor shapes.
#pragma once

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <initializer_list>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "hora/base/check.h"

namespace hora {

// The dimensions of a dense, row-major tensor. Rank 0 is a scalar with one element. Copying never
// allocates, because a submission is copied between the engine's stages.
class Shape {
 public:
  Shape() = default;
  Shape(std::initializer_list<std::int64_t> dims) : Shape(std::span(dims.begin(), dims.size())) {}
  explicit Shape(std::span<const std::int64_t> dims);
  explicit Shape(const std::vector<std::int64_t>& dims) : Shape(std::span(dims)) {}

  int rank() const { return static_cast<int>(rank_); }
  std::int64_t dim(int axis) const { return dims()[static_cast<std::size_t>(axis)]; }
  std::span<const std::int64_t> dims() const {
    return {rank_ <= kInline ? inline_dims_.data() : heap_dims_.get(), rank_};
  }
  std::int64_t num_elements() const {  // requires non-negative dims
    Check(elements_ >= 0, "the number of elements must fit in 63 bits");
    return elements_;
  }

  Shape WithFirstDim(std::int64_t first) const;  // needs rank ≥ 1
  std::int64_t elements_per_row() const;  // product of all dims but the first; needs rank ≥ 1

  std::string ToString() const;  // "[2, 3]"

  friend bool operator==(const Shape& a, const Shape& b) {
    if (a.rank_ != b.rank_) return false;
    if (a.rank_ > kInline) return std::ranges::equal(a.dims(), b.dims());
    return std::equal(a.inline_dims_.begin(), a.inline_dims_.end(), b.inline_dims_.begin(),
                      std::equal_to<>());
  }

 private:
  static constexpr std::size_t kInline = 4;

  std::size_t rank_ = 0;
  std::int64_t elements_ = 1;                        // -1: overflow or a negative dim
  std::array<std::int64_t, kInline> inline_dims_{};  // zero-padded; used if rank_ <= kInline
  std::shared_ptr<const std::int64_t[]> heap_dims_;  // used otherwise
};

}  // namespace hora
