// ReadinessTable: counts, per name, the submissions of a node's own rank and of its subtrees.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string>
#include <unordered_map>
#include <utility>
#include <vector>

#include "hora/base/rank_set.h"
#include "hora/base/status.h"
#include "hora/negotiation/tree_position.h"
#include "hora/wire/control_message.h"

namespace hora {

// A contributor is the node itself (index 0) or the subtree of one child. A name passes through the
// stages collecting, ready (all contributors have it), taken (reported to the parent, or decided)
// and agreed, and is then removed. The contributions to one name are either all cache bits (one bit
// for the name's cache slot) or all full requests; Expand converts bits to requests. An invalid
// contribution returns kInternal, after which the table must not be used. Not thread-safe.
//
// A contributor whose ranks have all joined is "excused": it counts as having submitted every name
// that another contributor has. Links are ordered, so its earlier submissions have all arrived. A
// later submission counts for the name's current round if the name is not taken, and otherwise for
// the next round. EndJoin withdraws names that were taken without some ranks but not yet agreed, so
// that child and parent keep the same contributions.
class ReadinessTable {
 public:
  explicit ReadinessTable(std::vector<RankRange> contributors);  // adjacent and ascending

  Status AddSlots(int contributor, const SlotSet& slots);  // no slot may be expanded
  Status AddSlot(int contributor, int slot);
  Status AddRequest(int contributor, SubtreeRequest request);

  // Records that `rank` of this subtree has joined, so requests may omit it. The caller must expand
  // all open slots and all later bits, because a bit stands for the whole subtree.
  void AddJoined(int rank) { joined_.Add(rank); }
  const RankSet& joined() const { return joined_; }
  SlotSet open_slots() const;  // slots that have contributions and are not taken
  // Call when the join is agreed. From then on every rank must contribute again.
  void EndJoin();

  // Switches the name in `slot` from cache bits to full requests. `cached` is the slot's response.
  void Expand(int slot, const Response& cached);
  bool IsExpanded(int slot) const { return expanded_.Contains(slot); }
  const SlotSet& expanded() const { return expanded_; }
  void ForgetSlot(int slot) { expanded_.Remove(slot); }  // call when the slot holds another name

  // Returns the full request that a contributor's cache bit represents.
  SubtreeRequest Repeat(int contributor, const Response& cached) const;

  bool has_ready() const {
    return ready_slots_count_ > 0 || !ready_requests_.empty() || ready_join_ != nullptr;
  }
  SlotSet TakeSlots();
  // Returns requests in the order in which they became ready, up to about `max_bytes` encoded.
  std::vector<SubtreeRequest> TakeRequests(std::size_t max_bytes);

  // Removes the slots. Returns false, and changes nothing, unless all of them were taken.
  bool AgreeSlots(const SlotSet& slots);
  // Removes an agreed name; `slot` is its cache slot or -1. Returns false unless this subtree's
  // `absent` ranks have joined and the name was taken with exactly the remaining ranks. Keeps the
  // contributions of absent ranks.
  bool AgreeName(const std::string& name, int slot, const RankSet& absent);

  // Ranks that are known to have submitted a name.
  RankSet SubmittedRanks(const std::string& name, int slot) const;

  void Clear();

 private:
  enum class Stage : std::uint8_t { kCollecting, kReady, kTaken };
  using Variants = std::vector<RequestVariant>;
  struct Collected {
    Variants variants;  // empty once the name is taken with all ranks present
    RankSet contributors;
    std::size_t count = 0;
    Stage stage = Stage::kCollecting;
    std::vector<std::pair<int, Variants>> late;  // contributions to the next round
  };
  using Named = std::unordered_map<std::string, Collected>;
  using Words = std::vector<std::uint64_t>;

  Status AddWord(int contributor, std::size_t word, std::uint64_t bits);
  static bool Has(const Words& words, int slot);
  void Grow(std::size_t words);
  void Collect(Named::value_type& named, int contributor, Variants variants);
  bool IsComplete(const Named::value_type& named) const;
  void Ready(Named::value_type& named);
  void ReadyCompleteNames();  // in alphabetical order, so that the output is deterministic
  Status AddLate(Named::value_type& named, int contributor, Variants variants);
  void BeginNextRound(Named::iterator named);  // starts from the late contributions
  void WithdrawPartial(Named::value_type& named);
  RankSet RanksOf(const Collected& collected) const;
  void DropSlot(int slot);

  std::vector<RankRange> contributors_;
  RankRange subtree_;                 // the union of all contributors
  std::vector<Words> slots_of_;       // by contributor; a bit stays until it is agreed
  std::vector<std::uint32_t> count_;  // per slot: the number of contributors that have it
  Words ready_slots_;
  Words taken_slots_;
  SlotSet expanded_;
  std::size_t ready_slots_count_ = 0;
  Named named_;
  std::vector<Named::value_type*> ready_requests_;
  Named::value_type* ready_join_ = nullptr;  // always taken last
  RankSet joined_;
  RankSet excused_;  // contributor indices, not ranks
};

}  // namespace hora
