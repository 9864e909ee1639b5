// The alltoall of HierarchicalBackend.
#include <algorithm>
#include <utility>

#include "hora/collectives/hierarchical/columns.h"
#include "hora/collectives/hierarchical/hierarchical_backend.h"
#include "hora/collectives/hierarchical/partition.h"

namespace hora {
namespace {

// Partitions the traffic between each pair of hosts. The blocks are concatenated by sender and then
// by receiver, split into steps, and each step is split among the columns. A column collects its
// part locally and sends it to the same column of the other host, which distributes it.
class AlltoallPlan {
 public:
  // columns_for(bytes) returns the number of columns for the traffic of the busiest host.
  template <class ColumnsFor>
  AlltoallPlan(const HostLayout& layout, const CollectiveCall& call, ColumnsFor columns_for)
      : layout_(layout),
        bytes_(call.bytes_per_rank),
        hosts_(static_cast<std::size_t>(layout.hosts())),
        between_(hosts_ * hosts_) {
    std::vector<std::uint64_t> sent(hosts_);
    std::vector<std::uint64_t> received(hosts_);
    for (int s = 0; s < layout_.size(); ++s) {
      const auto from = static_cast<std::size_t>(layout_.host_of(s));
      for (int d = 0; d < layout_.size(); ++d) {
        const auto to = static_cast<std::size_t>(layout_.host_of(d));
        if (from == to) continue;
        between_[from * hosts_ + to] += BytesOf(s, d);
        sent[from] += BytesOf(s, d);
        received[to] += BytesOf(s, d);
      }
    }
    const std::uint64_t max_bytes =
        std::max(*std::ranges::max_element(sent), *std::ranges::max_element(received));
    columns_ = columns_for(max_bytes);
    steps_ = CeilDivide(
        max_bytes, HierarchicalBackend::kColumnChunkBytes * static_cast<std::uint64_t>(columns_));
  }

  int columns() const { return columns_; }
  std::uint64_t steps() const { return steps_; }

  // Returns a column's part of the traffic from host `from` to host `to`; empty if they are equal.
  ByteRange PartOfHost(int from, int to, std::uint64_t step, int column) const {
    const std::uint64_t total =
        between_[static_cast<std::size_t>(from) * hosts_ + static_cast<std::size_t>(to)];
    return ColumnRange(StepRange(EvenSplit(total, steps_), step), column, columns_);
  }

  // Calls visit(sender, receiver, range within their block, offset within the part), in order, for
  // each block that overlaps the column's part.
  template <class Visit>
  void ForEachBlock(int from, int to, std::uint64_t step, int column, Visit visit) const {
    const ByteRange part = PartOfHost(from, to, step, column);
    ByteRange block;
    for (int s = layout_.first_of(from); s < layout_.first_of(from) + layout_.size_of(from); ++s) {
      for (int d = layout_.first_of(to); d < layout_.first_of(to) + layout_.size_of(to); ++d) {
        block = {block.end, block.end + BytesOf(s, d)};
        const ByteRange shared = Overlap(part, block);
        if (shared.bytes() == 0) continue;
        visit(s, d, ByteRange{shared.begin - block.begin, shared.end - block.begin},
              static_cast<std::size_t>(shared.begin - part.begin));
      }
    }
  }

 private:
  std::uint64_t BytesOf(int s, int d) const {
    return bytes_[static_cast<std::size_t>(s) * static_cast<std::size_t>(layout_.size()) +
                  static_cast<std::size_t>(d)];
  }

  const HostLayout& layout_;
  const std::vector<std::uint64_t>& bytes_;
  const std::size_t hosts_;
  std::vector<std::uint64_t> between_;  // bytes at [from * hosts_ + to]; 0 within a host
  int columns_ = 0;
  std::uint64_t steps_ = 0;
};

// The alltoall calls of one step.
struct AlltoallStep {
  CollectiveCall collect;
  std::vector<CollectiveCall> across;  // one for each column of the rank
  CollectiveCall distribute;
};

// Builds the calls of one step for one rank.
class StepBuilder {
 public:
  StepBuilder(const HostLayout& layout, int rank, const AlltoallPlan& plan, std::uint64_t step)
      : layout_(layout),
        plan_(plan),
        step_(step),
        host_(layout.host_of(rank)),
        local_(layout.local_of(rank)),
        ranks_(static_cast<std::size_t>(layout.size_of(host_))) {}

  AlltoallStep Make(CollectiveCall& call, std::vector<std::byte>& scratch) const {
    const int hosts = layout_.hosts();
    const std::vector<int> columns =
        ColumnsOfLocalRank(local_, static_cast<int>(ranks_), plan_.columns());
    const CollectiveCall inside = MakeSubCall(call, OpKind::kAlltoall, static_cast<int>(ranks_));
    AlltoallStep calls{.collect = inside, .distribute = inside};
    std::size_t scratch_bytes = 0;
    for (const int column : columns) {
      for (int h = 0; h < hosts; ++h) {
        scratch_bytes += PartBytes(host_, h, column) + PartBytes(h, host_, column);
      }
    }
    std::span<std::byte> memory = EnsureCapacity(scratch, scratch_bytes);
    const auto take = [&](std::size_t bytes) {
      return ByteStreamBuilder().Add(TakeFront(memory, bytes)).Take();
    };
    for (const int column : columns) {
      CollectiveCall& across =
          calls.across.emplace_back(MakeSubCall(call, OpKind::kAlltoall, hosts));
      for (int h = 0; h < hosts; ++h) {
        across.inputs.push_back(take(PartBytes(host_, h, column)));
        across.outputs.push_back(take(PartBytes(h, host_, column)));
        for (int to = 0; to < hosts; ++to)
          across.bytes_per_rank.push_back(PartBytes(h, to, column));
      }
    }
    Collect(call, calls.across, calls.collect);
    Distribute(call, calls.across, calls.distribute);
    return calls;
  }

 private:
  std::size_t PartBytes(int from, int to, int column) const {
    return static_cast<std::size_t>(plan_.PartOfHost(from, to, step_, column).bytes());
  }
  std::size_t LocalOf(int rank) const {
    return static_cast<std::size_t>(rank - layout_.first_of(host_));
  }

  void Collect(CollectiveCall& call, std::span<CollectiveCall> across,
               CollectiveCall& collect) const {
    std::vector<ByteStreamBuilder> inputs(ranks_);
    std::vector<ByteStreamBuilder> outputs(ranks_);
    collect.bytes_per_rank.resize(ranks_ * ranks_);
    for (int to = 0; to < layout_.hosts(); ++to) {
      for (std::size_t column = 0; std::cmp_less(column, plan_.columns()); ++column) {
        const std::size_t member = column % ranks_;
        const auto visit = [&](int s, int d, ByteRange range, std::size_t at) {
          const std::size_t sender = LocalOf(s);
          collect.bytes_per_rank[sender * ranks_ + member] += range.bytes();
          if (sender == static_cast<std::size_t>(local_)) {
            inputs[member].Add(call.inputs[static_cast<std::size_t>(d)], range);
          }
          if (member == static_cast<std::size_t>(local_)) {
            outputs[sender].Add(across[column / ranks_].inputs[static_cast<std::size_t>(to)],
                                {at, at + range.bytes()});
          }
        };
        plan_.ForEachBlock(host_, to, step_, static_cast<int>(column), visit);
      }
    }
    collect.inputs = BuildStreams(inputs);
    collect.outputs = BuildStreams(outputs);
  }

  void Distribute(CollectiveCall& call, std::span<CollectiveCall> across,
                  CollectiveCall& distribute) const {
    std::vector<ByteStreamBuilder> inputs(ranks_);
    std::vector<ByteStreamBuilder> outputs(ranks_);
    distribute.bytes_per_rank.resize(ranks_ * ranks_);
    for (int from = 0; from < layout_.hosts(); ++from) {
      for (std::size_t column = 0; std::cmp_less(column, plan_.columns()); ++column) {
        const std::size_t member = column % ranks_;
        const auto visit = [&](int s, int d, ByteRange range, std::size_t at) {
          const std::size_t receiver = LocalOf(d);
          distribute.bytes_per_rank[member * ranks_ + receiver] += range.bytes();
          if (receiver == static_cast<std::size_t>(local_)) {
            outputs[member].Add(call.outputs[static_cast<std::size_t>(s)], range);
          }
          if (member == static_cast<std::size_t>(local_)) {
            inputs[receiver].Add(across[column / ranks_].outputs[static_cast<std::size_t>(from)],
                                 {at, at + range.bytes()});
          }
        };
        plan_.ForEachBlock(from, host_, step_, static_cast<int>(column), visit);
      }
    }
    distribute.inputs = BuildStreams(inputs);
    distribute.outputs = BuildStreams(outputs);
  }

  const HostLayout& layout_;
  const AlltoallPlan& plan_;
  const std::uint64_t step_;
  const int host_;
  const int local_;
  const std::size_t ranks_;  // number of ranks on this host
};

}  // namespace

Status HierarchicalBackend::Alltoall(CollectiveCall& call) {
  if (Status status = AlltoallInside(call); !status.ok()) return status;
  const AlltoallPlan plan(layout_, call, [this](std::uint64_t bytes) { return ColumnsFor(bytes); });
  for (std::uint64_t step = 0; step < plan.steps(); ++step) {
    AlltoallStep calls = StepBuilder(layout_, rank_, plan, step).Make(call, scratch_);
    Status status = inside_->Execute(calls.collect);
    if (status.ok()) status = RunAcross(calls.across);
    if (status.ok()) status = inside_->Execute(calls.distribute);
    if (!status.ok()) return status;
  }
  return Status::Ok();
}

// Exchanges the blocks between ranks of this host.
Status HierarchicalBackend::AlltoallInside(CollectiveCall& call) {
  CollectiveCall inside = MakeSubCall(call, OpKind::kAlltoall, local_size());
  const int first = layout_.first_of(host_);
  for (int s = first; s < first + local_size(); ++s) {
    for (int d = first; d < first + local_size(); ++d) {
      inside.bytes_per_rank.push_back(
          call.bytes_per_rank[static_cast<std::size_t>(s * layout_.size() + d)]);
    }
    inside.inputs.push_back(call.inputs[static_cast<std::size_t>(s)]);
    inside.outputs.push_back(call.outputs[static_cast<std::size_t>(s)]);
  }
  return inside_->Execute(inside);
}

}  // namespace hora
