"""A worker that joins takes over the states of an optimizer with their exact values."""

import torch

from relaxc.elastic.optimizer_states import load_exactly


def test_float32_states_of_bfloat16_weights_are_not_rounded() -> None:
    weight = torch.nn.Parameter(torch.ones(3, dtype=torch.bfloat16))
    optimizer, moment = torch.optim.SGD([weight]), torch.tensor([1.001, 2.002, 3.003])
    load_exactly(
        optimizer, optimizer.state_dict() | {"state": {0: {"moment": moment, "factors": [moment], "count": 4}}}
    )
    state = optimizer.state[weight]
    assert torch.equal(state["moment"], moment) and torch.equal(state["factors"][0], moment) and state["count"] == 4
