// Forwards the methods of the public classes to Group and Operation.
#include <algorithm>
#include <utility>

#include "hora/api/group.h"
#include "hora/api/public_headers.h"
#include "hora/base/format.h"
#include "hora/membership/bootstrap/secrets.h"

namespace hora::v1 {
namespace {

using enum api::Collective::Kind;
using Rows = std::vector<std::int64_t>;

// The arguments of a collective without a reduction or without a root.
constexpr ReduceOp kNoOp = ReduceOp::kSum;
constexpr int kNoRoot = 0;

// Keeps a deadline from overflowing.
Duration Clamped(std::chrono::milliseconds timeout) {
  return std::clamp(timeout, {}, std::chrono::floor<std::chrono::milliseconds>(kNever));
}

}  // namespace

Work::Work() = default;
Work::Work(std::unique_ptr<api::Operation> operation) : operation_(std::move(operation)) {}
Work::Work(Work&& other) noexcept = default;
Work& Work::operator=(Work&& other) noexcept = default;
Work::~Work() = default;

bool Work::IsDone() const { return operation_ == nullptr || operation_->IsDone(); }

Status Work::Wait() { return operation_ == nullptr ? Status() : operation_->Wait(); }

Status Work::WaitFor(std::chrono::milliseconds timeout) {
  return operation_ == nullptr ? Status() : operation_->Wait(Now() + Clamped(timeout));
}

bool Work::Cancel() { return operation_ != nullptr && operation_->Cancel(); }

Communicator::Communicator(std::shared_ptr<api::Group> group) : group_(std::move(group)) {}

Result<Communicator> Communicator::Join(const InitOptions* options, int (*uncaught_exceptions)()) {
  auto group = api::Group::OfAllRanks(options, uncaught_exceptions);
  if (!group) return api::ToPublic(group.error());
  return Communicator(std::move(*group));
}

std::string Communicator::NewKey() { return bootstrap::KeyToHex(bootstrap::NewJobKey()); }

int Communicator::rank() const { return group_->engine().topology().rank; }
int Communicator::size() const { return group_->engine().topology().size; }
int Communicator::local_rank() const { return group_->local_rank(); }
int Communicator::local_size() const { return group_->local_size(); }

Result<Communicator> Communicator::Split(int color) const {
  auto group = group_->Split(color);
  if (!group) return api::ToPublic(group.error());
  return Communicator(std::move(*group));
}

Status Communicator::SetTimeout(std::chrono::milliseconds timeout) const {
  if (timeout.count() <= 0) {
    return {StatusCode::kInvalidArgument,
            fmt::format("SetTimeout: the timeout is {} ms, but must be positive", timeout.count())};
  }
  group_->engine().SetTimeout(Clamped(timeout));
  return {};
}

void Communicator::Abort(std::string_view reason) const {
  if (!api::CheckNotForked().ok()) return;
  const int self = group_->set().global_ranks().Of(rank());
  group_->engine().Abort(
      Error(hora::StatusCode::kPeerFailed, "rank {} has aborted: {}", self, reason)
          .WithReason(ErrorReason::kUnspecified, RankSet::Of(self)));
}

Status Communicator::Shutdown() const { return api::ToPublic(group_->Shutdown()); }

Status Communicator::Allreduce(const ConstBuffer& input, const Buffer& output, ReduceOp op,
                               std::string_view name) const {
  return group_->Run({kAllreduce, name, &input, &output, op});
}
Work Communicator::AllreduceAsync(const ConstBuffer& input, const Buffer& output, ReduceOp op,
                                  std::string_view name) const {
  return Work(group_->Start({kAllreduce, name, &input, &output, op}));
}

Status Communicator::Reduce(const ConstBuffer& input, const Buffer& output, int root, ReduceOp op,
                            std::string_view name) const {
  return group_->Run({kReduce, name, &input, &output, op, root});
}
Work Communicator::ReduceAsync(const ConstBuffer& input, const Buffer& output, int root,
                               ReduceOp op, std::string_view name) const {
  return Work(group_->Start({kReduce, name, &input, &output, op, root}));
}

Status Communicator::ReduceScatter(const ConstBuffer& input, const Buffer& output, ReduceOp op,
                                   std::string_view name) const {
  return group_->Run({kReduceScatter, name, &input, &output, op});
}
Work Communicator::ReduceScatterAsync(const ConstBuffer& input, const Buffer& output, ReduceOp op,
                                      std::string_view name) const {
  return Work(group_->Start({kReduceScatter, name, &input, &output, op}));
}

Status Communicator::Broadcast(const Buffer& data, int root, std::string_view name) const {
  return group_->Run({.kind = kBroadcast, .name = name, .output = &data, .root = root});
}
Work Communicator::BroadcastAsync(const Buffer& data, int root, std::string_view name) const {
  return Work(group_->Start({.kind = kBroadcast, .name = name, .output = &data, .root = root}));
}

Status Communicator::Allgather(const ConstBuffer& input, const Buffer& output,
                               std::string_view name) const {
  return group_->Run({kAllgather, name, &input, &output});
}
Work Communicator::AllgatherAsync(const ConstBuffer& input, const Buffer& output,
                                  std::string_view name) const {
  return Work(group_->Start({kAllgather, name, &input, &output}));
}

Status Communicator::Allgatherv(const ConstBuffer& input, const Buffer& output, const Rows& rows,
                                std::string_view name) const {
  return group_->Run({kAllgather, name, &input, &output, kNoOp, kNoRoot, nullptr, &rows});
}
Work Communicator::AllgathervAsync(const ConstBuffer& input, const Buffer& output, const Rows& rows,
                                   std::string_view name) const {
  return Work(group_->Start({kAllgather, name, &input, &output, kNoOp, kNoRoot, nullptr, &rows}));
}

Status Communicator::Gather(const ConstBuffer& input, const Buffer& output, int root,
                            std::string_view name) const {
  return group_->Run({kGather, name, &input, &output, kNoOp, root});
}
Work Communicator::GatherAsync(const ConstBuffer& input, const Buffer& output, int root,
                               std::string_view name) const {
  return Work(group_->Start({kGather, name, &input, &output, kNoOp, root}));
}

Status Communicator::Scatter(const ConstBuffer& input, const Buffer& output, int root,
                             std::string_view name) const {
  return group_->Run({kScatter, name, &input, &output, kNoOp, root});
}
Work Communicator::ScatterAsync(const ConstBuffer& input, const Buffer& output, int root,
                                std::string_view name) const {
  return Work(group_->Start({kScatter, name, &input, &output, kNoOp, root}));
}

Status Communicator::Alltoall(const ConstBuffer& input, const Buffer& output,
                              std::string_view name) const {
  return group_->Run({kAlltoall, name, &input, &output});
}
Work Communicator::AlltoallAsync(const ConstBuffer& input, const Buffer& output,
                                 std::string_view name) const {
  return Work(group_->Start({kAlltoall, name, &input, &output}));
}

Status Communicator::Alltoallv(const ConstBuffer& input, const Buffer& output,
                               const Rows& send_rows, const Rows& receive_rows,
                               std::string_view name) const {
  return group_->Run({kAlltoall, name, &input, &output, kNoOp, kNoRoot, &send_rows, &receive_rows});
}
Work Communicator::AlltoallvAsync(const ConstBuffer& input, const Buffer& output,
                                  const Rows& send_rows, const Rows& receive_rows,
                                  std::string_view name) const {
  return Work(
      group_->Start({kAlltoall, name, &input, &output, kNoOp, kNoRoot, &send_rows, &receive_rows}));
}

Status Communicator::Barrier(std::string_view name) const { return group_->Run({kBarrier, name}); }
Work Communicator::BarrierAsync(std::string_view name) const {
  return Work(group_->Start({kBarrier, name}));
}

Status Communicator::Send(const ConstBuffer& data, int to, int tag) const {
  return SendAsync(data, to, tag).Wait();
}
Work Communicator::SendAsync(const ConstBuffer& data, int to, int tag) const {
  return Work(group_->Start({.is_send = true, .peer = to, .tag = tag}, data));
}

Status Communicator::Receive(const Buffer& data, int from, int tag) const {
  return ReceiveAsync(data, from, tag).Wait();
}
Work Communicator::ReceiveAsync(const Buffer& data, int from, int tag) const {
  return Work(group_->Start({.is_send = false, .peer = from, .tag = tag}, data));
}

}  // namespace hora::v1
