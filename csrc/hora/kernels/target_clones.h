// Function multiversioning for auto-vectorized loops.
#pragma once

// Compiles a function for AVX2 and for the baseline, and selects one at load time. FMA contraction
// is off, so both round identically. Disabled under sanitizers, which crash in ifunc resolvers.
#if defined(__x86_64__) && !defined(__SANITIZE_ADDRESS__) && !defined(__SANITIZE_THREAD__) && \
    !defined(__clang__)
#define HORA_TARGET_CLONES [[gnu::target_clones("avx2", "default")]]
#else
#define HORA_TARGET_CLONES
#endif
