"""Parsing and tracing of samples."""

import sys
from pathlib import Path

import pytest
import torch
from torch import nn

from relaxc.errors import ModelError
from relaxc.model.trace.graph import as_sample
from relaxc.model.trace.sample import parse_sample, trace_in_training_mode

MODULE = """
import torch
pair = (torch.zeros(2, 3), 7)
named = {"x": torch.zeros(2)}
def batch():
    return torch.zeros(4)
def broken():
    raise ValueError("no data today. Try tomorrow")
class Data:
    sample = [torch.zeros(1)]
"""


@pytest.fixture
def users(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "users_batches.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "users_batches", raising=False)
    return tmp_path / "users_batches.py"


def refused(text: str) -> ModelError:
    with pytest.raises(ModelError) as caught:
        parse_sample(text)
    return caught.value


def test_shapes() -> None:
    sample = parse_sample("f32[8,3,32,32]")
    assert [(x.shape, x.dtype) for x in sample.args] == [((8, 3, 32, 32), torch.float32)] and not sample.kwargs
    several = parse_sample(" bf16[2, 3], i64[8,128] ,f64[],bool[5], u8[0]")
    assert [(tuple(x.shape), x.dtype) for x in several.args] == [
        ((2, 3), torch.bfloat16), ((8, 128), torch.int64), ((), torch.float64), ((5,), torch.bool), ((0,), torch.uint8),
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("text", "message", "help"),
    [
        ("", "'' is not a sample", "give shapes"),
        ("f32", "'f32' is not a sample", "package.module:batch"),
        ("f32[2", "'f32[2' is not a sample", "give shapes"),
        ("f32[2] i64[3]", "'f32[2] i64[3]' is not a sample", "give shapes"),
        ("f32[2],", "'f32[2],' is not a sample", "give shapes"),
        ("f32[2,,3]", "[2,,3] is not a shape", "give shapes"),
        ("f32[-1]", "'f32[-1]' is not a sample", "give shapes"),
        ("__import__('os').getcwd()", "\"__import__('os').getcwd()\" is not a sample", "give shapes"),
        ("float[2]", "float is not a dtype of samples", "use f32, f16"),
        ("f32[99999999999]", "[99999999999] is too large", "one batch"),
    ],
)
def test_invalid_samples(text: str, message: str, help: str) -> None:
    error = refused(text)
    assert (error.code, error.message) == ("RX0423", message) and help in (error.help or "")


def test_imported_samples(users: Path) -> None:
    assert [tuple(x.shape) for x in parse_sample("users_batches:batch").args] == [(4,)]
    pair = parse_sample(" users_batches:pair ").args
    assert pair[0].shape == (2, 3) and pair[1] == 7
    assert parse_sample("users_batches:named").kwargs["x"].shape == (2,)
    assert len(parse_sample("users_batches:Data.sample").args) == 1


def test_an_imported_sample_that_fails_names_the_line(users: Path) -> None:
    error = refused("users_batches:broken")
    line = MODULE.splitlines().index('    raise ValueError("no data today. Try tomorrow")') + 1
    assert error.code == "RX0421"
    assert error.message == f"the sample users_batches:broken failed: ValueError: no data today ({users}:{line})"
    assert refused("users_batches:absent").code == "RX0421"
    assert refused("no_such_module_here:batch").message.endswith("No module named 'no_such_module_here'")


def test_a_syntax_error_in_an_imported_module_is_located(users: Path) -> None:
    users.write_text("x = 1\ndef f(:\n")
    assert refused("users_batches:f").message.endswith(f"({users}:2)")


def test_as_sample() -> None:
    x = torch.zeros(1)
    assert as_sample(x).args == (x,) and as_sample([x, 1]).args == (x, 1) and as_sample({"a": 1}).kwargs == {"a": 1}
    sample = as_sample((x,))
    assert as_sample(sample) is sample


class Modes(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.trained, self.evaluated = nn.Linear(3, 3, bias=False), nn.Linear(3, 3, bias=False)

    def forward(self, x):
        return self.trained(x) if self.training else self.evaluated(x)


def test_a_model_is_traced_in_training_mode_and_keeps_its_own_mode() -> None:
    model = Modes().eval()
    assert list(trace_in_training_mode(model, {"x": torch.ones(3)}).weights) == ["trained.weight"]
    assert not any(module.training for module in model.modules())
