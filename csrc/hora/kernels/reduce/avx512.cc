// The reduce kernels for AVX-512.
#include <immintrin.h>

#include "hora/kernels/reduce/kernels.h"

namespace hora {
namespace {

struct Avx512 {
  static constexpr std::size_t kVectorBytes = 64;
  // The unmasked intrinsics make gcc 12 warn about an intentionally undefined value.
  static constexpr __mmask16 kAll = 0xFFFF;

  [[gnu::always_inline]] static Pack<float, 16> WidenHalf(Pack<std::uint16_t, 16> x) {
    return (Pack<float, 16>)_mm512_maskz_cvtph_ps(kAll, (__m256i)x);
  }
  [[gnu::always_inline]] static Pack<std::uint16_t, 16> NarrowToHalf(Pack<float, 16> x) {
    return (Pack<std::uint16_t, 16>)_mm512_maskz_cvtps_ph(kAll, (__m512)x,
                                                          _MM_FROUND_TO_NEAREST_INT);
  }
  [[gnu::always_inline]] static bool HasNaN(Pack<float, 16> a, Pack<float, 16> b) {
    return _mm512_cmp_ps_mask((__m512)a, (__m512)b, _CMP_UNORD_Q) != 0;
  }
  [[gnu::always_inline]] static float WidenHalf(std::uint16_t x) { return _cvtsh_ss(x); }
  [[gnu::always_inline]] static std::uint16_t NarrowToHalf(float x) {
    return _cvtss_sh(x, _MM_FROUND_TO_NEAREST_INT);
  }
};

constexpr ReduceTable kTable = ReduceKernels<Avx512>::Table();

}  // namespace

const ReduceTable& Avx512ReduceTable() { return kTable; }

}  // namespace hora
