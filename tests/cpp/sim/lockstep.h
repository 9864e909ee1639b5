// Runs a whole control tree in lockstep to measure the cost of a round at each node.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

#include "hora/negotiation/negotiator.h"

namespace hora::sim {

// Cost model of one message. A node sends or receives one message at a time.
struct HopCost {
  double latency_us = 10;
  double handling_us = 1;
  double bytes_per_us = 10e3;

  double TransferUs(std::size_t bytes) const {
    return latency_us + static_cast<double>(bytes) / bytes_per_us;
  }
};

// Runs real negotiators for all ranks on one thread, from the last rank to the root and back. A
// node receives from its children, submits every tensor, and reports to its parent. Messages are
// serialized and delivered immediately, so only the negotiators hold memory.
class Lockstep {
 public:
  struct Node {
    std::uint32_t received = 0;  // messages of the last round
    std::uint32_t sent = 0;
    std::uint64_t bytes = 0;  // sent and received
    std::uint32_t depth = 0;
    double ready_us = 0;    // time from submission until the whole subtree has reported
    double decided_us = 0;  // time from submission until the node has the agreement
  };

  Lockstep(int size, int fan_out, int tensors, HopCost cost = {});

  // Every rank submits every tensor; throws unless every rank then executes each of them once.
  void Round();

  int size() const { return static_cast<int>(nodes_.size()); }
  const Node& node(int rank) const { return nodes_[static_cast<std::size_t>(rank)]; }
  int depth() const;
  double decision_us() const;  // time until the last rank has the agreement
  // Returns an upper bound on the time of `hops` hops with the last round's largest message.
  double LimitUs(int hops) const;
  void Drop(int rank) { negotiators_[static_cast<std::size_t>(rank)].reset(); }

 private:
  Negotiator& negotiator(int rank) { return *negotiators_[static_cast<std::size_t>(rank)]; }
  Node& node_of(int rank) { return nodes_[static_cast<std::size_t>(rank)]; }
  void Up(int rank);
  void Down(int rank);
  void Send(int from, const NegotiatorActions::Outgoing& outgoing, double& clock_us);

  int fan_out_;
  HopCost cost_;
  std::vector<Request> requests_;
  std::vector<std::unique_ptr<Negotiator>> negotiators_;
  std::vector<Node> nodes_;
  std::size_t largest_message_ = 0;  // of the last round
  NegotiatorActions actions_;
  std::vector<std::byte> frame_;
};

}  // namespace hora::sim
