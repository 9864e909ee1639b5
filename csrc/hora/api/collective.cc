#include "hora/api/collective.h"

#include <algorithm>
#include <array>
#include <optional>
#include <span>
#include <utility>

#include "hora/base/format.h"
#include "hora/engine/fill_request.h"
#include "hora/fusion/fusion_plan.h"

namespace hora::api {
namespace {

using Rows = std::vector<std::int64_t>;
using Parts = std::vector<std::span<std::byte>>;

template <class... Args>
Status InvalidArgument(fmt::format_string<Args...> format, Args&&... args) {
  return Error(StatusCode::kInvalidArgument, format, std::forward<Args>(args)...);
}

// Returns consecutive parts of `view`, with `rows` rows of `row_elements` elements each.
Result<Parts> SplitIntoParts(const TensorView& view, const Rows& rows, std::int64_t row_elements,
                             std::string_view role) {
  std::int64_t elements = 0;
  for (const std::int64_t count : rows) {
    std::int64_t part = 0;
    if (count < 0 || __builtin_mul_overflow(count, row_elements, &part) ||
        __builtin_add_overflow(elements, part, &elements)) {
      return Fail(InvalidArgument("the {} cannot have {} rows for a rank", role, count));
    }
  }
  if (elements != view.shape.num_elements()) {
    return Fail(InvalidArgument("the {} has {} element(s), but needs {}", role,
                                view.shape.num_elements(), elements));
  }
  Parts parts;
  std::byte* next = view.data;
  for (const std::int64_t count : rows) {
    const auto bytes = static_cast<std::size_t>(count * row_elements) * SizeOf(view.dtype);
    next += parts.emplace_back(next, bytes).size();
  }
  return parts;
}

// Builds the entry of one call.
class EntryBuilder {
 public:
  EntryBuilder(const Collective& call, const ProcessSet& set, Operands& operands,
               TensorEntry& entry)
      : call_(call),
        set_(set),
        size_(static_cast<std::size_t>(set.size())),
        rank_(static_cast<std::size_t>(set.rank())),
        is_root_(call.root == set.rank()),
        operands_(operands),
        entry_(entry),
        params_(entry.request.params) {}

  Status Build() {
    if (call_.root < 0 || call_.root >= set_.size()) {
      return InvalidArgument("invalid root {}; the group has ranks 0 to {}", call_.root, size_ - 1);
    }
    for (const Rows* rows : {call_.send_rows, call_.receive_rows}) {
      if (rows == nullptr || rows->size() == size_) continue;
      return InvalidArgument("got {} row count(s); pass one for each of {} ranks", rows->size(),
                             size_);
    }
    params_.reduce_op = static_cast<ReduceOp>(call_.op);
    Status status = ReadBuffers();
    if (status.ok()) status = BuildKind();
    if (status.ok()) status = CheckOverlap();
    if (!status.ok()) return status;
    entry_.input = input_;
    return FillRequest(set_, input_, splits_, entry_);
  }

 private:
  using enum Collective::Kind;

  Status ReadBuffers() {
    const bool has_input = call_.input != nullptr && (call_.kind != kScatter || is_root_);
    const bool has_output =
        call_.output != nullptr && ((call_.kind != kReduce && call_.kind != kGather) || is_root_);
    if (has_input) {
      Result<TensorView> view = ReadBuffer(*call_.input, /*is_output=*/false, operands_);
      if (!view) return view.error();
      input_ = std::move(*view);
    }
    output_ = {.dtype = input_.dtype, .shape = {0}};
    if (!has_output) return Status::Ok();
    Result<TensorView> view = ReadBuffer(*call_.output, /*is_output=*/true, operands_);
    if (!view) return view.error();
    output_ = std::move(*view);
    if (!has_input) input_ = {.dtype = output_.dtype, .shape = {0}};
    if (input_.dtype == output_.dtype) return Status::Ok();
    return InvalidArgument("the input is {}, but the output is {}; pass one dtype",
                           ToString(input_.dtype), ToString(output_.dtype));
  }

  Status BuildKind() {
    switch (call_.kind) {
      case kAllreduce:
        return SetOutput(OpKind::kAllreduce, input_.shape);
      case kReduce:
        return Reduce();
      case kReduceScatter: {
        const std::int64_t rows = RowsOfRank(InputRows(), set_.rank(), set_.size()).count;
        return SetOutput(OpKind::kReducescatter, input_.shape.WithFirstDim(rows));
      }
      case kBroadcast:
        params_.root_rank = set_.global_ranks().Of(call_.root);
        input_ = output_;
        return SetOutput(OpKind::kBroadcast, input_.shape);
      case kAllgather:
        return Allgather();
      case kGather:
        return Gather();
      case kScatter:
        return Scatter();
      case kAlltoall:
        return Alltoall();
      case kBarrier:
        params_.kind = OpKind::kBarrier;
    }
    return Status::Ok();
  }

  // Runs as an allreduce whose result the other ranks discard.
  Status Reduce() {
    AddRootToRequest();
    if (!is_root_) {
      const std::shared_ptr<std::byte[]> scratch(new std::byte[input_.nbytes()]);
      operands_.owners.push_back(scratch);
      output_ = {.data = scratch.get(), .dtype = input_.dtype, .shape = input_.shape};
    }
    return SetOutput(OpKind::kAllreduce, input_.shape);
  }

  Status Allgather() {
    const std::int64_t own = InputRows();
    const Rows rows = call_.receive_rows == nullptr ? Rows(size_, own) : *call_.receive_rows;
    if (rows[rank_] != own) {
      return InvalidArgument("rows[{}] is {}, but the input has {} row(s)", rank_, rows[rank_],
                             own);
    }
    return SetOutputParts(OpKind::kAllgather, rows);
  }

  // Gather and Scatter run as an alltoall of elements.
  Status Gather() {
    AddRootToRequest();
    const std::int64_t count = input_.shape.num_elements();
    input_.shape = {count};
    splits_ = OnlyForRoot(count);
    return SetOutputParts(OpKind::kAlltoall, Rows(size_, is_root_ ? count : 0));
  }

  Status Scatter() {
    AddRootToRequest();
    const std::int64_t count = output_.shape.num_elements();
    splits_ = Rows(size_, is_root_ ? count : 0);
    if (const auto parts = SplitIntoParts(input_, *splits_, 1, "input"); !parts) {
      return parts.error();
    }
    input_.shape = {input_.shape.num_elements()};
    return SetOutputParts(OpKind::kAlltoall, OnlyForRoot(count));
  }

  Status Alltoall() {
    const std::int64_t rows = InputRows();
    if (call_.send_rows != nullptr) {
      splits_ = *call_.send_rows;
      return SetOutputParts(OpKind::kAlltoall, *call_.receive_rows);
    }
    if (rows % set_.size() != 0) {
      return InvalidArgument("{} row(s) cannot be split evenly among {} ranks; use Alltoallv", rows,
                             size_);
    }
    return SetOutputParts(OpKind::kAlltoall, Rows(size_, rows / set_.size()));
  }

  Status SetOutput(OpKind kind, const Shape& shape) {
    params_.kind = kind;
    if (const auto parts = SplitIntoParts(output_, {1}, shape.num_elements(), "output"); !parts) {
      return parts.error();
    }
    entry_.output = {.data = output_.data, .dtype = output_.dtype, .shape = shape};
    return Status::Ok();
  }

  Status SetOutputParts(OpKind kind, const Rows& rows) {
    params_.kind = kind;
    Result<Parts> parts = SplitIntoParts(output_, rows, input_.shape.elements_per_row(), "output");
    if (!parts) return parts.error();
    entry_.output_parts = std::move(*parts);
    return Status::Ok();
  }

  Status CheckOverlap() const {
    const std::span<std::byte> in = input_.bytes(), out = output_.bytes();
    const std::less_equal<> precedes;
    if (in.empty() || out.empty() || precedes(in.data() + in.size(), out.data()) ||
        precedes(out.data() + out.size(), in.data())) {
      return Status::Ok();
    }
    const bool is_in_place = params_.kind == OpKind::kAllgather
                                 ? in.data() == entry_.output_parts[rank_].data()
                                 : in.data() == out.data() && (params_.kind == OpKind::kAllreduce ||
                                                               params_.kind == OpKind::kBroadcast);
    if (is_in_place) return Status::Ok();
    return InvalidArgument("the output overlaps the input; pass separate memory");
  }

  // Returns the rows of the input, and makes a scalar one row.
  std::int64_t InputRows() {
    if (input_.shape.rank() == 0) input_.shape = {1};
    return input_.shape.dim(0);
  }

  Rows OnlyForRoot(std::int64_t count) const {
    Rows rows(size_);
    rows[static_cast<std::size_t>(call_.root)] = count;
    return rows;
  }

  // Makes different roots a mismatch.
  void AddRootToRequest() {
    params_.call =
        fmt::format("{}(root={})", ToString(call_.kind), set_.global_ranks().Of(call_.root));
  }

  const Collective& call_;
  const ProcessSet& set_;
  const std::size_t size_;
  const std::size_t rank_;
  const bool is_root_;
  Operands& operands_;
  TensorEntry& entry_;
  OpParams& params_;
  TensorView input_;
  TensorView output_;
  std::optional<Rows> splits_;
};

}  // namespace

std::string_view ToString(Collective::Kind kind) {
  static constexpr std::array<std::string_view, 9> kNames = {
      "allreduce", "reduce",  "reducescatter", "broadcast", "allgather",
      "gather",    "scatter", "alltoall",      "barrier"};
  return kNames.at(static_cast<std::size_t>(kind));
}

Result<TensorView> ReadBuffer(const v1::ConstBuffer& buffer, bool is_output, Operands& operands) {
  const v1::BufferView& given = buffer.view();
  const std::string_view role = is_output ? "output" : "input";
  if (!given.error.ok()) {
    return Fail(Error(static_cast<StatusCode>(given.error.code()), "invalid {}: {}", role,
                      given.error.message()));
  }
  if (given.dtype < v1::DType::kUInt8 || given.dtype > v1::DType::kComplex128) {
    return Fail(InvalidArgument("the {} has the invalid dtype {}", role, int(given.dtype)));
  }
  // The engine does not write to an input.
  TensorView view{.data = static_cast<std::byte*>(const_cast<void*>(given.data)),
                  .dtype = static_cast<DType>(given.dtype),
                  .shape = Shape(given.shape)};
  auto bytes = static_cast<std::int64_t>(SizeOf(view.dtype));
  for (const std::int64_t dim : given.shape) {
    if (dim >= 0 && !__builtin_mul_overflow(bytes, std::max<std::int64_t>(dim, 1), &bytes))
      continue;
    return Fail(InvalidArgument("the {} has the shape {}, which is negative or too large", role,
                                view.shape.ToString()));
  }
  if (view.data == nullptr && view.nbytes() != 0) {
    return Fail(InvalidArgument("the {} has the shape {}, but its pointer is null", role,
                                view.shape.ToString()));
  }
  if (given.owner != nullptr) operands.owners.push_back(given.owner);
  if (is_output) operands.on_written = given.on_written;
  return view;
}

Result<TensorEntry> EntryOf(const Collective& call, const ProcessSet& set, Operands& operands) {
  TensorEntry entry;
  Status status = EntryBuilder(call, set, operands, entry).Build();
  if (!status.ok()) return Fail(std::move(status));
  return entry;
}

}  // namespace hora::api
