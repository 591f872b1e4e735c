"""`relaxc compile --model --sample` and `relaxc.compile(model=, sample=)`: the plan holds the trace, the profile is
printed, and an error writes no plan."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import torch
from torch import nn

import relaxc
from relaxc.build.plan_directory import read_plan
from relaxc.cli import main
from relaxc.errors import ModelError
from relaxc.plan.manifest import ModelTrace, WeightUse

SPEC = "relax gradients\n"
MODELS = """
import torch
from torch import nn

def mlp():
    return nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 4))

class Broken(nn.Module):
    def __init__(self):
        super().__init__()
        self.inner = nn.Linear(8, 8)
    def forward(self, x):
        return self.inner(x) + torch.zeros(3)

class Silent(Broken):
    def forward(self, x):
        return self.inner(x).argmax()

def raises():
    return mlp().absent

def number():
    return 7

made = mlp()
batch = (torch.ones(4, 8),)

def no_batch():
    return batch[1]
"""


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "users_models.py").write_text(MODELS)
    (tmp_path / "s.relax").write_text(SPEC)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delitem(sys.modules, "users_models", raising=False)
    return tmp_path


def compiled(model: str, sample: str | None) -> int:
    given = [] if sample is None else ["--sample", sample]
    return main.status(["compile", "s.relax", "--model", f"users_models:{model}", *given, "-o", "plan"])


def line(text: str) -> str:
    number = next(n for n, written in enumerate(MODELS.splitlines(), 1) if text in written)
    return f"users_models.py:{number})"


@pytest.mark.parametrize("sample", ["f32[4,8]", "users_models:batch"])
def test_a_plan_with_a_sample_holds_its_trace(folder: Path, capsys: pytest.CaptureFixture[str], sample: str) -> None:
    assert compiled("mlp", sample) == 0
    out, err = capsys.readouterr()
    assert out.startswith("plan: compiled s.relax\n") and "\nprofile on cpu: forward " in out
    assert "\nthe buckets follow the FX graph of the model" in out
    trace = relaxc.load(folder / "plan").manifest.trace
    assert trace is not None and trace.ready("2.weight") < trace.ready("0.weight")
    assert "profile" not in err


def test_a_plan_without_a_sample_has_no_profile(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert compiled("made", None) == 0  # a model instance, which is callable like a factory
    assert read_plan(folder / "plan").trace is None and "profile on" not in capsys.readouterr().out
    assert main.status(["compile", "s.relax", "--sample", "f32[4,8]", "-o", "other"]) == 1
    assert "no model" in capsys.readouterr().err and not (folder / "other").exists()


@pytest.mark.parametrize(
    ("model", "sample", "code", "said"),
    [
        ("raises", "f32[4,8]", "RX0420", line("mlp().absent")),
        ("absent", "f32[4,8]", "RX0420", "has no attribute 'absent'"),
        ("number", "f32[4,8]", "RX0420", "gives a int, not a torch.nn.Module"),
        ("mlp", "users_models:no_batch", "RX0421", line("batch[1]")),
        ("mlp", "4,8", "RX0423", "'4,8' is not a sample"),
        ("mlp", "f32[4,9]", "RX0422", "the model failed on the sample: RuntimeError: mat1 and mat2"),
        ("mlp", "f32[4,8],f32[4]", "RX0422", "TypeError: "),
        ("Broken", "f32[4,8]", "RX0422", line("torch.zeros(3)")),
        ("Silent", "f32[4,8]", "RX0424", "no output of the model requires a gradient"),
    ],
)
def test_an_error_is_reported_and_no_plan_written(
    folder: Path, capsys: pytest.CaptureFixture[str], model: str, sample: str, code: str, said: str
) -> None:
    assert compiled(model, sample) == 1
    out, err = capsys.readouterr()
    assert out == "" and err.startswith(f"error[{code}]: ") and said in err and "\n  = help: " in err
    assert not (folder / "plan").exists()


def test_compile_in_python_prints_the_profile(capsys: pytest.CaptureFixture[str]) -> None:
    model = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 4))
    before = torch.get_rng_state()
    plan = relaxc.compile(SPEC, model=model, sample=(torch.ones(4, 8),))
    assert [p.name for p in plan.manifest.parameters or ()] == ["0.weight", "0.bias", "2.weight", "2.bias"]
    assert "relaxc: profile on cpu: forward " in capsys.readouterr().err
    assert torch.equal(torch.get_rng_state(), before) and model[0].weight.grad is None
    with pytest.raises(ModelError) as caught:
        relaxc.compile(SPEC, sample=(torch.ones(4, 8),))
    assert caught.value.code == "RX0421"


def test_plans_with_different_traces_are_cached_apart(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    from relaxc.compiler import driver, pipeline
    from relaxc.compiler.syntax.diagnostics import Source

    monkeypatch.setenv("RELAXC_CACHE", str(tmp_path))
    spec = pipeline.to_spec(Source("<text>", SPEC), {})
    traces = (None, ModelTrace({"a": WeightUse(0.5)}), ModelTrace({"a": WeightUse(0.6)}))
    folders = [driver.build(pipeline.to_checked(spec), {}, "s", None, trace=trace) for trace in traces]
    assert len(set(folders)) == 3
    assert driver.build(pipeline.to_checked(spec), {}, "s", None, trace=traces[1]) == folders[1]


def test_compile_without_a_sample_imports_no_torch(folder: Path) -> None:
    import subprocess

    program = (
        "import sys; from relaxc.cli import main as cli; assert cli.status(['compile', 's.relax', '-o', 'quick']) == 0;"
        "print(sorted({'torch', 'relaxc.model.profile.measure'} & set(sys.modules)), file=sys.stderr)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True, text=True)
    assert done.stderr.splitlines()[-1] == "[]"
