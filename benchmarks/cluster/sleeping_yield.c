// Preloaded into Horovod's ranks, whose main thread waits for a result by calling sched_yield in a
// loop. On shared cores, that would delay the background threads that compute the result.
#include <sched.h>
#include <stddef.h>
#include <time.h>

int sched_yield(void) { return nanosleep(&(struct timespec){.tv_nsec = 100000}, NULL); }
