"""The default loss: the output's own loss, or the means of its tensors."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import pytest
import torch

from relaxc.errors import ModelError
from relaxc.model.profile.measure import default_loss

A, B = torch.tensor([1.0, 3.0], requires_grad=True), torch.tensor([[8.0]], dtype=torch.float64, requires_grad=True)


@dataclass
class Output:
    first: torch.Tensor
    rest: tuple[object, ...]
    loss: torch.Tensor | None = None


class Pair(NamedTuple):
    x: object
    y: object


@pytest.mark.parametrize(
    ("output", "value"),
    [
        (A, 2), ((A, B), 10), ([A, None, "text", 3], 2), ({"a": {"b": A}, "c": torch.ones(2)}, 2), (Pair(A, (B,)), 10),
        (Output(A, (B, torch.arange(3))), 10), (Output(A, (), loss=B.sum()), 8), ({"loss": B.mean(), "logits": A}, 8),
        (Output(A, (), loss=torch.tensor(5.0)), 2),
    ],
)  # fmt: skip
def test_outputs(output: object, value: float) -> None:
    made = default_loss(output)
    assert made.shape == () and made.requires_grad and made.item() == value


@pytest.mark.parametrize("output", [None, torch.ones(2), (3, "text"), Output, {}])
def test_an_output_without_gradients_is_refused(output: object) -> None:
    with pytest.raises(ModelError) as caught:
        default_loss(output)
    assert caught.value.code == "RX0424"
