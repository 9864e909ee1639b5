// Loops that the compiler makes fast by itself, once for each kind of CPU.
#pragma once

// Before a function: it exists twice, and the one that fits the CPU runs. Both round alike, as
// nothing is contracted. Sanitizers cannot start a program that chooses so early.
#if defined(__x86_64__) && !defined(__SANITIZE_ADDRESS__) && !defined(__SANITIZE_THREAD__) && \
    !defined(__clang__)
#define HORA_TARGET_CLONES [[gnu::target_clones("avx2", "default")]]
#else
#define HORA_TARGET_CLONES
#endif
