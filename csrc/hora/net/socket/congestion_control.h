// Selects the congestion control of a connection that carries bursts.
#pragma once

#include <string>

namespace hora {

// Two algorithms misjudge the bursts of collectives, and are replaced by Reno, which Linux allows
// to every user. On a short path, BBR paces a connection at the share of the link that it had while
// others were busy. On a long path, CUBIC takes the delay within a burst for congestion, and ends
// slow start at a fraction of the window. CUBIC returns at the first real congestion, from which it
// recovers faster. HORA_CONGESTION_CONTROL=system disables both replacements.
//
// Belongs to one socket, which it does not own. Not thread-safe.
class CongestionControl {
 public:
  // Call after the handshake and then periodically, because load can lengthen the first round
  // trips.
  void Update(int fd);

 private:
  std::string system_;  // the algorithm that the socket had at first
  bool is_replaced_ = false;
};

}  // namespace hora
