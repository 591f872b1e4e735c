// Encodes random blocks, damages their messages, and decodes them. test_fitted.py runs it under a sanitizer, with the number of
// rounds as its argument. Each array has its exact size, so that the sanitizer sees an access that misses it by one byte.
#include <cstdlib>

#include "relaxrt/fitted.h"

static int32_t n;
static int64_t bytes;
static float* values;
static uint8_t* message;

#ifdef ON_GPU
#include "relaxrt/cuda/fitted.h"

constexpr int32_t ROUNDED = 16, THREADS = 256;  // scratch on a GPU has a multiple of 16 elements
static relaxrt::fitted::shared_memory shared;

static void launch(void (*kernel)(relaxrt_cuda_call)) {
  const relaxrt_cuda_call call = {};
  char error[256];
  if (relaxrt_emulate(kernel, 1, THREADS, &call, 0, 0, error, sizeof error)) abort();
}
static void encode() {
  launch([](relaxrt_cuda_call) { relaxrt::fitted::encode<THREADS, float>(values, n, bytes, message, nullptr, shared); });
}
static void decode() {
  launch([](relaxrt_cuda_call) { relaxrt::fitted::decode<THREADS>(message, n, bytes, values, shared); });
}
#else
#include "relaxrt/cpu/fitted.h"

constexpr int32_t ROUNDED = 1;

static void encode() { relaxrt::fitted::encode<float>(values, n, bytes, message, nullptr, values); }
static void decode() { relaxrt::fitted::decode(message, n, bytes, values); }
#endif

// Values of few or many octaves, anywhere from subnormal numbers to NaN, with any fraction of zeros.
static void draw_values() {
  const int zeros = rand() % 101, octaves = 1 + rand() % (rand() % 2 ? 4 : 256), lowest = rand() % (257 - octaves);
  for (int32_t i = 0; i < n; ++i)
    values[i] = rand() % 100 < zeros ? 0 : relaxrt::from_bits((lowest + rand() % octaves) << 23 | rand() % (1 << 23));
}

// Changes the header, the strings or both. The strings get one wrong bit, or only zeros, ones or random bits.
static void damage_message() {
  constexpr int header = relaxrt::FITTED_HEADER_BYTES;
  for (int changes = rand() % 3 * (rand() % header); changes > 0; --changes) message[rand() % header] = uint8_t(rand());
  const int kind = rand() % 5;
  if (kind == 0) message[rand() % bytes] ^= uint8_t(1 << rand() % 8);
  for (int64_t b = header; b < bytes && kind >= 2; ++b) message[b] = uint8_t(kind == 2 ? 0 : kind == 3 ? 255 : rand());
}

int main(int, char** arguments) {
  for (int round = atoi(arguments[1]); round > 0; --round) {
    n = rand() % 2 ? 4096 : 1 + rand() % (rand() % 2 ? 130 : 4096);
    bytes = relaxrt::fitted_bytes(1 + rand() % 15 / 2.0, n);
    values = new float[(n + ROUNDED - 1) / ROUNDED * ROUNDED];
    message = new uint8_t[bytes];
    draw_values();
    encode();
    damage_message();
    decode();
    delete[] values;
    delete[] message;
  }
}
