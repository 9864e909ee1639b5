#include "hora/engine/lanes/alltoall_splits.h"

#include <algorithm>
#include <limits>
#include <utility>

#include "hora/base/format.h"

namespace hora {
namespace {

// The limit also keeps the sum over all pairs of ranks from overflowing.
Status CheckRows(std::span<const std::int64_t> all, std::size_t size, std::uint64_t row_bytes) {
  const auto max_rows = static_cast<std::uint64_t>(std::numeric_limits<std::int64_t>::max()) /
                        (size * size * std::max<std::uint64_t>(row_bytes, 1));
  for (const std::int64_t rows : all) {
    if (rows >= 0 && static_cast<std::uint64_t>(rows) <= max_rows) continue;
    return Error(StatusCode::kMismatch,
                 "an alltoall of {} rows of {} bytes from one rank to another is too large", rows,
                 row_bytes);
  }
  return Status::Ok();
}

// Returns `count` streams over equal parts of `numbers`.
std::vector<ByteStream> EqualParts(std::span<std::int64_t> numbers, std::size_t count) {
  std::vector<ByteStream> streams;
  streams.reserve(count);
  const std::size_t each = numbers.size() / count;
  for (std::size_t i = 0; i < count; ++i) {
    streams.emplace_back(std::vector{std::as_writable_bytes(numbers.subspan(i * each, each))});
  }
  return streams;
}

}  // namespace

std::vector<std::int64_t> NegotiatedSplit(std::span<const std::int64_t> splits) {
  const bool are_equal = std::ranges::adjacent_find(splits, std::not_equal_to()) == splits.end();
  if (splits.empty() || !are_equal) return {};
  return {splits.front()};
}

AlltoallSizes SizesOfEqualSplits(std::span<const std::int64_t> split_by_rank,
                                 std::uint64_t row_bytes, bool needs_table) {
  const std::size_t size = split_by_rank.size();
  AlltoallSizes sizes{.received_rows = {split_by_rank.begin(), split_by_rank.end()},
                      .rejection = CheckRows(split_by_rank, size, row_bytes)};
  if (!needs_table) return sizes;
  sizes.table.reserve(size * size);
  for (const std::int64_t rows : split_by_rank) {
    sizes.table.insert(sizes.table.end(), size, static_cast<std::uint64_t>(rows) * row_bytes);
  }
  return sizes;
}

Result<AlltoallSizes> ExchangeSplitTable(CollectiveBackend& backend, std::span<std::int64_t> splits,
                                         int rank, std::uint64_t row_bytes) {
  const std::size_t size = splits.size();
  std::vector<std::int64_t> rows(size * size);  // at source * size + destination
  CollectiveCall call{.params = {.kind = OpKind::kAllgather, .dtype = DType::kInt64},
                      .size = static_cast<int>(size),
                      .bytes_per_rank = std::vector<std::uint64_t>(size, splits.size_bytes()),
                      .inputs = EqualParts(splits, 1),
                      .outputs = EqualParts(rows, size)};
  if (Status status = backend.Execute(call); !status.ok()) return Fail(std::move(status));
  AlltoallSizes sizes{.rejection = CheckRows(rows, size, row_bytes)};
  sizes.table.reserve(rows.size());
  for (const std::int64_t count : rows) {
    sizes.table.push_back(static_cast<std::uint64_t>(count) * row_bytes);
  }
  for (std::size_t source = 0; source < size; ++source) {
    sizes.received_rows.push_back(rows[source * size + static_cast<std::size_t>(rank)]);
  }
  return sizes;
}

Result<AlltoallSizes> ExchangeOwnSplits(CollectiveBackend& backend, std::span<std::int64_t> splits,
                                        std::uint64_t row_bytes) {
  const std::size_t size = splits.size();
  AlltoallSizes sizes{.received_rows = std::vector<std::int64_t>(size)};
  CollectiveCall call{.params = {.kind = OpKind::kAlltoall, .dtype = DType::kInt64},
                      .size = static_cast<int>(size),
                      .inputs = EqualParts(splits, size),
                      .outputs = EqualParts(sizes.received_rows, size)};
  Status status = backend.Execute(call);
  if (status.ok()) status = CheckRows(sizes.received_rows, size, row_bytes);
  if (!status.ok()) return Fail(std::move(status));
  return sizes;
}

}  // namespace hora
