// Attributes of functions, for the CPU and for CUDA.
//
// RELAXRT_INLINE is for functions of one element. RELAXRT_SHARED is for functions of a whole block: a call costs little there,
// and compiling takes a third less time if the kernels of a file share them.
#pragma once
#ifdef __CUDACC__
#define RELAXRT_INLINE static __device__ __forceinline__
#define RELAXRT_SHARED static __device__ __noinline__
#define RELAXRT_C(function) ::function
#elif !defined(RELAXRT_INLINE) && !defined(__OPTIMIZE__)  // Forced inlining would double the time of a build with -O0.
#define RELAXRT_INLINE static inline
#define RELAXRT_SHARED static
#elif !defined(RELAXRT_INLINE)
#define RELAXRT_INLINE static inline __attribute__((always_inline))
#define RELAXRT_SHARED static __attribute__((noinline))
#endif
#ifndef RELAXRT_C
#define RELAXRT_C(function) __builtin_##function
#endif

// The width of a kernel's vectors, 512 or 256 bits. The default of g++ depends on the processor.
#if defined(__AVX512F__) && !defined(__clang__)
#define RELAXRT_WIDE __attribute__((target("prefer-vector-width=512")))
#define RELAXRT_NARROW __attribute__((target("prefer-vector-width=256")))
#else
#define RELAXRT_WIDE
#define RELAXRT_NARROW
#endif
