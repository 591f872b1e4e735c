"""The helpers of generated kernels have no undefined behaviour on values that a peer may send."""

import subprocess
from pathlib import Path

from relaxc.base.resources import folder
from relaxc.build.compiler import find

PROGRAM = """
#include "relaxrt/convert.h"
#include "relaxrt/cpu/top_k.h"

int main() {
  for (const uint32_t bits : {0x7FC00000u, 0x7FFFFFFFu, 0xFFFFFFFFu})
    if (relaxrt::f16_bits(relaxrt::from_bits(int32_t(bits))) != 0x7E00) return 1;
  if (relaxrt::f16_bits(1e30f) != 0x7C00 || relaxrt::f16_bits(4096.0f) != 0x6C00) return 2;

  // One value of one element, at an odd address.
  alignas(8) uint8_t message[16] = {1};
  const float value = 1.5f;
  float out = 0;
  __builtin_memcpy(message + 9, &value, sizeof(value));
  relaxrt::scatter_top_k(message, message + 9, 1, 1, &out);
  return out == value ? 0 : 3;
}
"""
SANITIZE = ["-fsanitize=undefined,float-cast-overflow", "-fsanitize-undefined-trap-on-error"]
"""A trap needs no library of the sanitizer."""


def test_nans_become_f16_and_sparse_values_are_read_at_any_address(tmp_path: Path) -> None:
    (tmp_path / "main.cpp").write_text(f"#include <initializer_list>\n{PROGRAM}")
    command = [*find().command, "-std=c++17", *SANITIZE, f"-I{folder('runtime')}", "main.cpp", "-o", "main"]
    subprocess.run(command, cwd=tmp_path, check=True)
    assert subprocess.run([tmp_path / "main"], check=False).returncode == 0
