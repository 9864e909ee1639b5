// Annotations for clang's thread safety analysis. Other compilers ignore them.
#pragma once

// Declares that a field may be accessed only while `mutex` is held:
//   std::deque<Entry> entries_ HORA_GUARDED_BY(mutex_);
//
// -Wthread-safety checks this with libc++ only, because libstdc++ does not annotate std::mutex.
// Without that flag, clang checks only that `mutex` is declared.
#if defined(__clang__)
#define HORA_GUARDED_BY(mutex) __attribute__((guarded_by(mutex)))
#else
#define HORA_GUARDED_BY(mutex)
#endif
