// Included by every generated C++ file. Includes everything that the file uses.
#pragma once
#include "relaxrt/abi.h"
#include "relaxrt/arithmetic.h"
#include "relaxrt/convert.h"
#include "relaxrt/cpu/dct.h"
#include "relaxrt/cpu/fitted.h"
#include "relaxrt/cpu/float16.h"
#include "relaxrt/cpu/pack.h"
#include "relaxrt/cpu/prefetch.h"
#include "relaxrt/cpu/reduce.h"
#include "relaxrt/cpu/scratch.h"
#include "relaxrt/cpu/top_k.h"
#include "relaxrt/dither.h"
#include "relaxrt/quantize.h"
#include "relaxrt/scales.h"

namespace relaxrt {

// The start of the first block at `element` or after it. `element` may lie before the segment.
template <int32_t BLOCK>
RELAXRT_INLINE int64_t next_block(int64_t element) {
  return element <= 0 ? 0 : (element - 1) / BLOCK * BLOCK + BLOCK;
}

}  // namespace relaxrt
