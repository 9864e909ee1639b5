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

// Dimensions of a dense, row-major tensor. Rank 0 is a scalar with one element. Copies allocate
// nothing: a submission is copied from stage to stage.
class Shape {
 public:
  Shape() = default;
  Shape(std::initializer_list<std::int64_t> dims) : Shape(std::span(dims.begin(), dims.size())) {}
  explicit Shape(std::span<const std::int64_t> dims);
  explicit Shape(const std::vector<std::int64_t>& dims) : Shape(std::span(dims)) {}

  int rank() const { return static_cast<int>(rank_); }
  std::int64_t dim(int axis) const { return dims()[static_cast<std::size_t>(axis)]; }
  std::span<const std::int64_t> dims() const {
    return {rank_ <= kInline ? few_.data() : many_.get(), rank_};
  }
  std::int64_t num_elements() const {  // 64-bit; dims must be ≥ 0
    Check(elements_ >= 0, "the number of elements of a tensor fits in 63 bits");
    return elements_;
  }

  Shape WithFirstDim(std::int64_t first) const;  // needs rank ≥ 1
  std::int64_t elements_per_row() const;  // product of all dims but the first; needs rank ≥ 1

  std::string ToString() const;  // "[2, 3]"

  friend bool operator==(const Shape& a, const Shape& b) {
    if (a.rank_ != b.rank_) return false;
    if (a.rank_ > kInline) return std::ranges::equal(a.dims(), b.dims());
    return std::equal(a.few_.begin(), a.few_.end(), b.few_.begin(), std::equal_to<>());
  }

 private:
  static constexpr std::size_t kInline = 4;

  std::size_t rank_ = 0;
  std::int64_t elements_ = 1;                   // -1: there is no such number
  std::array<std::int64_t, kInline> few_{};     // the dimensions, else 0, when there are so few …
  std::shared_ptr<const std::int64_t[]> many_;  // … and otherwise all of them
};

}  // namespace hora
