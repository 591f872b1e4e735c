"""Traces of typical models: the order in which weights are read and gradients are ready."""

import itertools

import pytest
import torch
from torch import nn
from trace_orders import by_gradient, by_need, sound

from relaxc.model.trace.sample import trace_in_training_mode


def test_an_mlp() -> None:
    model = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 16), nn.ReLU(), nn.Linear(16, 4))
    trace = trace_in_training_mode(model, (torch.randn(4, 8),))
    assert (by_need(trace), by_gradient(trace)) == (["0", "2", "4"], ["4", "2", "0"])
    assert sound(trace)


def test_a_slow_layer_delays_the_weights_after_it() -> None:
    """2^29 multiplications in the middle layer, at most 2^21 in the others."""
    widths = (8, 8, 2048, 2048, 8, 8)
    model = nn.Sequential(*(nn.Linear(*sides) for sides in itertools.pairwise(widths)))
    trace = trace_in_training_mode(model.to("meta"), (torch.randn(128, 8),))
    assert sound(trace)
    needed, ready = [trace.needed(f"{i}.weight") for i in range(5)], [trace.ready(f"{i}.weight") for i in range(5)]
    assert needed[3] - needed[2] > 3 * (needed[1] - needed[0])
    assert ready[2] - ready[3] > 3 * (ready[3] - ready[4])


class Cnn(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.conv, self.norm, self.head = nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.Linear(8, 5)

    def forward(self, x):
        return self.head(self.norm(self.conv(x)).relu().mean((2, 3)))


def test_a_cnn_keeps_its_batch_statistics() -> None:
    model = Cnn()
    before = {name: buffer.clone() for name, buffer in model.named_buffers()}
    trace = trace_in_training_mode(model, (torch.randn(4, 3, 9, 9),))
    assert by_need(trace) == ["conv", "norm", "head"]
    assert by_gradient(trace) == ["head", "norm", "conv"] and sound(trace)
    assert all(torch.equal(before[name], buffer) for name, buffer in model.named_buffers())


class Transformer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(50, 16)
        self.blocks = nn.TransformerEncoder(nn.TransformerEncoderLayer(16, 2, 32, batch_first=True), 2)
        self.head = nn.Linear(16, 50, bias=False)
        self.head.weight = self.embed.weight

    def forward(self, tokens):
        return self.head(self.blocks(self.embed(tokens)))


def test_a_transformer_with_a_tied_embedding() -> None:
    trace = trace_in_training_mode(Transformer(), (torch.randint(0, 50, (2, 7)),))
    block = ["self_attn", "self_attn.out_proj", "norm1", "linear1", "linear2", "norm2"]
    assert by_need(trace) == ["embed", *(f"blocks.layers.{i}.{part}" for i in range(2) for part in block)]
    assert by_gradient(trace)[-1] == "embed" and sound(trace)
    assert "head.weight" not in trace.weights


class Deciding(nn.Module):
    """The input decides how often the middle layer runs."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.middle, self.last = nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 2)

    def forward(self, x):
        x = self.first(x)
        for _ in range(int(x.abs().sum().clamp(1, 3).item())):
            x = self.middle(x)
        return self.last(x)


def test_a_model_whose_input_decides_its_depth() -> None:
    assert by_need(trace_in_training_mode(Deciding(), (torch.randn(2, 4),))) == ["first", "middle", "last"]


def test_a_model_that_cannot_be_traced_takes_the_order_of_registration() -> None:
    trace = trace_in_training_mode(Deciding(), (torch.randn(2, 5),))
    assert "order of registration, since the forward pass has failed" in str(trace) and "test_models.py:" in str(trace)


class Lstm(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed, self.lstm, self.head = nn.Embedding(20, 8), nn.LSTM(8, 8, 2, batch_first=True), nn.Linear(8, 20)

    def forward(self, tokens):
        return self.head(self.lstm(self.embed(tokens))[0])


def test_an_lstm() -> None:
    trace = trace_in_training_mode(Lstm(), (torch.randint(0, 20, (2, 5)),))
    assert by_need(trace) == ["embed", "lstm", "head"]
    assert by_gradient(trace) == ["head", "lstm", "embed"] and sound(trace)
    assert len(trace.weights) == 11


@pytest.mark.parametrize("reentrant", [True, False])
def test_outputs_in_nested_containers(reentrant: bool) -> None:
    """A checkpointed block in a model that returns a mapping of tuples."""
    from torch.utils.checkpoint import checkpoint

    class Nested(Cnn):
        def forward(self, x):
            x = checkpoint(self.norm, self.conv(x), use_reentrant=reentrant)
            return {"mean": (self.head(x.mean((2, 3))), "a word"), "most": [x.amax((2, 3))]}

    trace = trace_in_training_mode(Nested(), (torch.randn(4, 3, 9, 9),))
    assert by_need(trace) == by_gradient(trace)[::-1] == (["conv", "head"] if reentrant else ["conv", "norm", "head"])


def test_half_precision_in_autocast() -> None:
    with torch.autocast("cpu", dtype=torch.bfloat16):
        trace = trace_in_training_mode(nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8)), (torch.randn(4, 8),))
    assert by_need(trace) == ["0", "1"] and sound(trace)
    double = trace_in_training_mode(nn.Linear(8, 8).double(), (torch.randn(4, 8).double(),))
    assert list(double.weights) == ["weight", "bias"]
