// Preloaded into MPI ranks, which wait by polling. With more ranks than cores, they would otherwise
// take the processor from the ranks that have work, and the benchmark would understate MPI.
#define _GNU_SOURCE
#include <poll.h>
#include <stddef.h>
#include <sys/epoll.h>
#include <time.h>

static int SleepIfIdle(int events, int timeout_ms) {
  static _Thread_local unsigned idle_polls;
  idle_polls = events == 0 && timeout_ms == 0 ? idle_polls + 1 : 0;
  if (idle_polls % 8 == 7) nanosleep(&(struct timespec){.tv_nsec = 100000}, NULL);
  return events;
}

int poll(struct pollfd* sockets, nfds_t count, int timeout_ms) {
  const struct timespec timeout = {timeout_ms / 1000, timeout_ms % 1000 * 1000000L};
  return SleepIfIdle(ppoll(sockets, count, timeout_ms < 0 ? NULL : &timeout, NULL), timeout_ms);
}

int epoll_wait(int epoll, struct epoll_event* events, int capacity, int timeout_ms) {
  return SleepIfIdle(epoll_pwait(epoll, events, capacity, timeout_ms, NULL), timeout_ms);
}
