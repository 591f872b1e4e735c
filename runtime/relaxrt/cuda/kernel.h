// Included by every generated CUDA file. Includes everything that the file uses.
#pragma once
#include "relaxrt/convert.h"
#include "relaxrt/cuda/abi.h"
#include "relaxrt/cuda/dct.h"
#include "relaxrt/cuda/fitted.h"
#include "relaxrt/cuda/pack.h"
#include "relaxrt/cuda/reduce.h"
#include "relaxrt/cuda/scales.h"
#include "relaxrt/cuda/segment.h"
#include "relaxrt/cuda/top_k.h"
#include "relaxrt/dither.h"
#include "relaxrt/quantize.h"
