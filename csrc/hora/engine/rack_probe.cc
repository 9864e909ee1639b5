#include "hora/engine/rack_probe.h"

#include <utility>

#include "hora/base/hash.h"
#include "hora/base/service_thread.h"

namespace hora {
namespace {

constexpr std::uint64_t kRackProbeContext = HashCombine(0, "racks");
// A transfer has several times the burst that a switch or a token bucket passes at full speed. On a
// very slow path, it ends after fewer parts.
constexpr std::size_t kPartBytes = 256u << 10;
constexpr int kParts = 4;

// The transport would send regular data in fewer bytes, so that every path would seem fast.
std::vector<std::byte> RandomPayload() {
  std::vector<std::byte> payload(kPartBytes);
  for (std::size_t i = 0; i < payload.size(); ++i) payload[i] = static_cast<std::byte>(MixBits(i));
  return payload;
}

std::span<std::byte> BytesOf(NearHosts& hosts) {
  return std::as_writable_bytes(std::span(&hosts, 1));
}

}  // namespace

RackProbe::RackProbe(TcpTransport& transport, const HostLayout& layout, int host)
    : transport_(transport),
      layout_(layout),
      host_(host),
      payload_(RandomPayload()),
      endpoint_(transport.Open(
          {.context = kRackProbeContext, .is_control = true, .is_passive = true, .wake = [this] {
             bell_.Wake();
           }})) {
  if (host == 0) {
    Greet((std::uint64_t{1} << layout.hosts()) - 2);
    return;
  }
  server_ = StartServiceThread("hora-racks", [this](std::stop_token stop) {
    stop_ = std::move(stop);
    const std::stop_callback wake_to_stop(stop_, [this] { bell_.Wake(); });
    Serve();
  });
}

std::uint64_t RackProbe::IdOf(Message message, int host, bool is_send) {
  return static_cast<std::uint64_t>(host << 8 | static_cast<int>(message) << 1 | int{is_send});
}

void RackProbe::Send(Message message, int host, std::span<std::byte> bytes) {
  endpoint_->Send(layout_.first_of(host), {.operation = static_cast<std::uint64_t>(message)},
                  ByteStream({bytes}), IdOf(message, host, /*is_send=*/true));
  endpoint_->Flush();
}

void RackProbe::Receive(Message message, int host, std::span<std::byte> into) {
  endpoint_->Receive(layout_.first_of(host), {.operation = static_cast<std::uint64_t>(message)},
                     ByteStream({into}), IdOf(message, host, /*is_send=*/false));
  endpoint_->Flush();
}

std::optional<std::size_t> RackProbe::Await(const std::vector<std::uint64_t>& ids,
                                            TimePoint deadline) {
  for (;;) {
    std::vector<Completion> completions;
    endpoint_->TakeCompletions(completions);
    for (const Completion& each : completions) completed_[each.id] = each.status.ok();
    for (std::size_t index = 0; index < ids.size(); ++index) {
      const auto completed = completed_.extract(ids[index]);
      if (completed) return completed.mapped() ? std::optional(index) : std::nullopt;
    }
    if (stop_.stop_requested() || Now() >= deadline) return std::nullopt;
    bell_.SleepUnless([&] { return endpoint_->has_completions() || stop_.stop_requested(); },
                      Sleep::kWaiting, deadline);
  }
}

// A greeting opens the connection. Nothing receives it.
void RackProbe::Greet(std::uint64_t hosts) {
  hosts &= ~std::exchange(greeted_, greeted_ | hosts);
  for (int host = 0; host < layout_.hosts(); ++host) {
    if ((hosts >> host & 1) != 0) Send(Message::kGreeting, host);
  }
}

std::optional<NearHosts> RackProbe::MeasureFromHere(const NearHosts& candidates,
                                                    TimePoint deadline) {
  Greet(candidates.hosts);
  const auto round_trip = [&](int host) -> std::optional<Duration> {
    if (!Await({IdOf(Message::kGreeting, host, /*is_send=*/true)}, deadline)) return std::nullopt;
    return transport_.RoundTripTo(layout_.first_of(host));
  };
  const auto transfer = [&](int host) -> std::optional<Duration> {
    const TimePoint start = Now();
    int parts = 0;
    for (; parts < kParts && (parts == 0 || Now() - start < kLongTransfer / 2); ++parts) {
      Receive(Message::kReceipt, host);
      Send(Message::kPayload, host, payload_);
      if (!Await({IdOf(Message::kReceipt, host, /*is_send=*/false)}, deadline)) return std::nullopt;
    }
    return (Now() - start) * kParts / parts;
  };
  return FindNearHosts(candidates, {round_trip, transfer});
}

std::optional<std::vector<int>> RackProbe::Measure() {
  const TimePoint deadline = Now() + kTimeout;
  return SearchRacks(layout_.hosts(), [&](int pivot, NearHosts hosts) -> std::optional<NearHosts> {
    if (pivot == 0) return MeasureFromHere(hosts, deadline);
    request_ = hosts;
    Receive(Message::kReply, pivot, BytesOf(reply_));
    Send(Message::kRequest, pivot, BytesOf(request_));
    if (!Await({IdOf(Message::kReply, pivot, /*is_send=*/false)}, deadline)) return std::nullopt;
    return reply_;
  });
}

// Only one pivot is active at a time, so all payloads can share a buffer. A pivot that fails does
// not reply, which ends the search at its deadline.
void RackProbe::Serve() {
  std::vector<std::uint64_t> ids;  // by host; the request takes the place of this host
  for (int host = 0; host < layout_.hosts(); ++host) {
    const Message message = host == host_ ? Message::kRequest : Message::kPayload;
    const int sender = host == host_ ? 0 : host;
    Receive(message, sender, host == host_ ? BytesOf(request_) : std::span(payload_));
    ids.push_back(IdOf(message, sender, /*is_send=*/false));
  }
  while (const std::optional<std::size_t> index = Await(ids, TimePoint::max())) {
    if (const auto host = static_cast<int>(*index); host != host_) {
      Receive(Message::kPayload, host, payload_);
      Send(Message::kReceipt, host);
    } else if (const auto near = MeasureFromHere(request_, Now() + kTimeout)) {
      reply_ = *near;
      Send(Message::kReply, 0, BytesOf(reply_));
    }
  }
}

}  // namespace hora
