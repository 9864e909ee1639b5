// Serializes control messages.
#include <span>

#include "hora/base/format.h"
#include "hora/wire/control_generated.h"
#include "hora/wire/serialization.h"

namespace hora {
namespace {

using flatbuffers::FlatBufferBuilder;
using flatbuffers::Offset;
template <class T>
using Items = Offset<flatbuffers::Vector<T>>;

constexpr std::size_t kInitialBytes = 1024;
constexpr std::size_t kMaxRetainedBytes = 1u << 20;  // a larger builder is freed after use

Offset<wire::TensorSpec> Write(FlatBufferBuilder& to, const TensorSpec& tensor);
Offset<wire::RequestVariant> Write(FlatBufferBuilder& to, const RequestVariant& variant);
Offset<wire::SubtreeRequest> Write(FlatBufferBuilder& to, const SubtreeRequest& request);
Offset<wire::Response> Write(FlatBufferBuilder& to, const Response& response);

Offset<flatbuffers::String> Call(FlatBufferBuilder& to, const std::string& call) {
  return call.empty() ? 0 : to.CreateString(call);
}

// Serializes a set. An empty set is omitted from the frame.
Items<std::uint64_t> Words(FlatBufferBuilder& to, const RankSet& set) {
  return set.empty() ? 0 : to.CreateVector(set.words());
}

Items<std::int64_t> Dims(FlatBufferBuilder& to, std::span<const std::int64_t> dims) {
  return dims.empty() ? 0 : to.CreateVector(dims.data(), dims.size());
}

wire::OpScalars Scalars(const OpParams& params) {
  return wire::OpScalars(
      static_cast<std::uint8_t>(params.kind), static_cast<std::uint8_t>(params.dtype),
      static_cast<std::uint8_t>(params.reduce_op), static_cast<std::uint8_t>(params.device.type),
      params.device.index, params.root_rank, params.priority, params.prescale, params.postscale);
}

wire::Compression Write(const Compression& compression) {
  return wire::Compression(static_cast<std::uint8_t>(compression.codec), compression.feedback,
                           compression.inside_hosts, compression.share);
}

Offset<wire::Status> Write(FlatBufferBuilder& to, const Status& status) {
  const auto message = to.CreateString(status.message().substr(0, kMaxMessageBytes));
  const auto ranks = Words(to, status.ranks());
  return wire::CreateStatus(to, static_cast<std::uint8_t>(status.code()), message,
                            static_cast<std::uint8_t>(status.reason()), ranks);
}

// Stops once the frame is too large, which bounds the builder's growth. Encode then fails.
template <class T>
auto WriteAll(FlatBufferBuilder& to, const std::vector<T>& items) {
  std::vector<decltype(Write(to, items.front()))> offsets;
  offsets.reserve(items.size());
  for (const T& item : items) {
    if (to.GetSize() > kMaxFrameBytes) break;
    offsets.push_back(Write(to, item));
  }
  return to.CreateVector(offsets);
}

template <class T>
auto WriteUnlessEmpty(FlatBufferBuilder& to, const std::vector<T>& items) {
  return items.empty() ? 0 : WriteAll(to, items);
}

Offset<wire::TensorSpec> Write(FlatBufferBuilder& to, const TensorSpec& tensor) {
  const auto shape = Dims(to, tensor.shape.dims());
  return wire::CreateTensorSpec(to, static_cast<std::uint8_t>(tensor.dtype), shape);
}

Offset<wire::RequestVariant> Write(FlatBufferBuilder& to, const RequestVariant& variant) {
  const wire::OpScalars scalars = Scalars(variant.params);
  const wire::Compression compression = Write(variant.params.compression);
  const auto shape = Dims(to, variant.params.shape.dims());
  const auto ranks = Words(to, variant.ranks);
  Items<const wire::RankRows*> first_dims;
  if (!variant.first_dims.empty()) {
    wire::RankRows* rows = nullptr;
    first_dims = to.CreateUninitializedVectorOfStructs(variant.first_dims.size(), &rows);
    for (const RankRows& entry : variant.first_dims)
      *rows++ = wire::RankRows(entry.rank, entry.rows);
  }
  const auto rest = WriteUnlessEmpty(to, variant.params.rest);
  const auto call = Call(to, variant.params.call);
  return wire::CreateRequestVariant(to, &scalars, shape, ranks, first_dims, rest,
                                    variant.params.compression.is_on() ? &compression : nullptr,
                                    call, variant.needs.fixed_rounding, variant.needs.order);
}

Offset<wire::SubtreeRequest> Write(FlatBufferBuilder& to, const SubtreeRequest& request) {
  const auto name = to.CreateString(request.name);
  const auto variants = WriteAll(to, request.variants);
  return wire::CreateSubtreeRequest(to, name, variants);
}

Offset<wire::Response> Write(FlatBufferBuilder& to, const Response& response) {
  const wire::OpScalars scalars = Scalars(response.params);
  const wire::Compression compression = Write(response.params.compression);
  const auto name = to.CreateString(response.name);
  const auto shape = Dims(to, response.params.shape.dims());
  const auto first_dims = Dims(to, response.first_dims);
  const auto error = response.error.ok() ? 0 : Write(to, response.error);
  const auto rest = WriteUnlessEmpty(to, response.params.rest);
  const auto absent = Words(to, response.absent);
  const auto call = Call(to, response.params.call);
  return wire::CreateResponse(to, name, &scalars, shape, first_dims, error, rest, absent,
                              response.params.compression.is_on() ? &compression : nullptr, call,
                              response.needs.fixed_rounding, response.needs.order);
}

Offset<wire::Readiness> Write(FlatBufferBuilder& to, const Readiness& readiness) {
  const auto cached = Words(to, readiness.cached);
  const auto requests = WriteUnlessEmpty(to, readiness.requests);
  return wire::CreateReadiness(to, readiness.agreements_seen, cached, requests, readiness.last.rank,
                               readiness.last.call_us);
}

Offset<wire::Agreement> Write(FlatBufferBuilder& to, const Agreement& agreement) {
  const auto cached = Words(to, agreement.cached);
  const auto responses = WriteUnlessEmpty(to, agreement.responses);
  const Tuning agreed = agreement.tuning.value_or(Tuning{});
  const wire::Tuning tuning(agreed.fusion_threshold_bytes, agreed.chunk_bytes,
                            agreed.small_allreduce_bytes, agreed.urgent_bytes);
  return wire::CreateAgreement(to, agreement.sequence, cached, responses,
                               agreement.tuning ? &tuning : nullptr, agreement.last.rank,
                               agreement.last.call_us);
}

Offset<wire::StallReport> Write(FlatBufferBuilder& to, const StallReport& report) {
  const auto name = to.CreateString(report.name);
  const auto ranks = Words(to, report.ranks);
  return wire::CreateStallReport(to, name, static_cast<std::uint8_t>(report.kind), ranks,
                                 report.waited_ms, report.probe, report.timeout_ms,
                                 Call(to, report.call));
}

Offset<wire::StallProbe> Write(FlatBufferBuilder& to, const StallProbe& probe) {
  return wire::CreateStallProbe(to, to.CreateString(probe.name), probe.probe);
}

Offset<wire::StallSummary> Write(FlatBufferBuilder& to, const StallSummary& summary) {
  const auto name = to.CreateString(summary.name);
  const auto submitted = Words(to, summary.submitted);
  const auto missing = Words(to, summary.missing);
  return wire::CreateStallSummary(to, name, static_cast<std::uint8_t>(summary.kind), submitted,
                                  missing, summary.waited_ms, Call(to, summary.call));
}

Offset<wire::Leave> Write(FlatBufferBuilder& to, const Leave& leave) {
  return wire::CreateLeave(to, leave.rank);
}

Offset<wire::Joined> Write(FlatBufferBuilder& to, const Joined& joined) {
  return wire::CreateJoined(to, joined.rank, Call(to, joined.cause));
}

Offset<wire::Abort> Write(FlatBufferBuilder& to, const Abort& abort) {
  return wire::CreateAbort(to, abort.origin, Write(to, abort.status));
}

template <class Body>
void FinishFrame(FlatBufferBuilder& to, Offset<Body> body) {
  const wire::Body type = wire::BodyTraits<Body>::enum_value;
  wire::FinishFrameBuffer(to, wire::CreateFrame(to, type, body.Union()));
}

}  // namespace

Status Encode(const ControlMessage& message, std::vector<std::byte>& frame) {
  static thread_local FlatBufferBuilder builder(kInitialBytes);
  builder.Clear();
  std::visit([](const auto& body) { FinishFrame(builder, Write(builder, body)); }, message);
  const std::size_t size = builder.GetSize();
  if (size <= kMaxFrameBytes) {
    const auto* bytes = reinterpret_cast<const std::byte*>(builder.GetBufferPointer());
    frame.assign(bytes, bytes + size);
  }
  if (size > kMaxRetainedBytes) builder.Reset();
  if (size > kMaxFrameBytes) {
    return Error(StatusCode::kResource,
                 "a control message of {} bytes or more exceeds the limit of {}", size,
                 kMaxFrameBytes);
  }
  return Status::Ok();
}

}  // namespace hora
