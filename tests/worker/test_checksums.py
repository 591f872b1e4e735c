"""The arithmetic of checksums and sketches, which join many tensors and cut them into parts."""

import math

import pytest
import torch

from relaxc.comm.collectives import BASE, MODULUS, checksums
from relaxc.worker.checks.drift import make_sketch


def test_a_checksum_is_the_polynomial_of_its_own_tensor_wherever_parts_end() -> None:
    tensors = [torch.randn(n) for n in (5, 0, 8187, 20000, 1, 3)]
    tensors.insert(3, torch.randn(9000).bfloat16())
    expected = []
    for tensor in tensors:
        total = 0
        for integer in reversed(tensor.view(torch.int32 if tensor.element_size() == 4 else torch.int16).tolist()):
            total = (total + integer) * BASE % MODULUS
        expected.append((total + tensor.numel()) % MODULUS)
    assert checksums(tensors).tolist() == expected


def test_a_sketch_has_every_element_once() -> None:
    weights = [torch.zeros(n) for n in (5, 0, 40000, 300)]
    weights[0][4], weights[2][16310], weights[3][299] = 1, 2, 4
    sketch = make_sketch(weights, 1)
    assert sketch[:-1].abs().sum() == 7
    assert sketch[-1].item() == pytest.approx(math.sqrt(21))
    assert weights[2][16310] == 2
