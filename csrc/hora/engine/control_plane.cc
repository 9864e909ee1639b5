#include "hora/engine/control_plane.h"

#include <algorithm>
#include <utility>

#include "hora/base/check.h"
#include "hora/base/format.h"
#include "hora/wire/serialization.h"

namespace hora {

bool ControlPlane::NeedsAttention() const {
  return std::ranges::any_of(edges_, [](const Edge& edge) { return edge.link->NeedsAttention(); });
}

Status ControlPlane::Receive(Negotiator& negotiator, TimePoint now) {
  for (Edge& edge : edges_) {
    while (edge.link->Receive(frame_)) {
      Result<ControlMessage> message = Decode(frame_);
      if (!message) {
        return Error(StatusCode::kInternal, "rank {} sent an invalid control message: {}",
                     global_ranks_.Of(edge.neighbor), message.error().message());
      }
      negotiator.Receive(edge.neighbor, std::move(*message), now);
    }
    if (!edge.link->status().ok()) return edge.link->status();
  }
  return Status::Ok();
}

Status ControlPlane::Send(std::span<const NegotiatorActions::Outgoing> outgoing) {
  for (const auto& [neighbor, message, urgent] : outgoing) {
    const auto edge = std::ranges::find(edges_, neighbor, &Edge::neighbor);
    Check(edge != edges_.end(), "the negotiator sends only to its tree neighbors");
    if (Status status = Encode(message, frame_); !status.ok()) return status;
    if (Status status = edge->link->Send(frame_, urgent); !status.ok()) return status;
  }
  return Status::Ok();
}

RankSet ControlPlane::BlockedChildren() {
  RankSet blocked;
  for (Edge& edge : edges_) {
    if (edge.to_child && !edge.link->Flush()) blocked.Add(global_ranks_.Of(edge.neighbor));
  }
  return blocked;
}

bool ControlPlane::IsDrained() {
  bool drained = true;
  for (Edge& edge : edges_) drained = edge.link->IsDrained() && drained;
  return drained;
}

bool ControlPlane::Flush() {
  bool flushed = true;
  for (Edge& edge : edges_) flushed = edge.link->Flush() && flushed;
  return flushed;
}

}  // namespace hora
