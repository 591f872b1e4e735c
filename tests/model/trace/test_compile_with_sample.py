"""`relaxc compile --model --sample` and `relaxc.compile(model=, sample=)`: the plan's trace, the output and errors."""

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

class Deciding(Broken):
    def forward(self, x):
        return x if x.isnan().any() else self.inner(x)

class OnlyExported(Broken):
    def forward(self, x):
        assert torch.compiler.is_exporting()
        return self.inner(x)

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
    assert out.startswith("plan: compiled s.relax\n")
    assert "\nthe buckets follow the FX graph of the model" in out
    trace = relaxc.load(folder / "plan").manifest.trace
    assert trace is not None and trace.ready("2.weight") < trace.ready("0.weight")
    assert "buckets" not in err and "without a gradient" not in out


@pytest.mark.parametrize("model", ["OnlyExported", "Deciding"])
def test_the_sample_runs_for_real_only_if_the_export_fails(
    folder: Path, capfd: pytest.CaptureFixture[str], model: str
) -> None:
    assert compiled(model, "f32[4,8]") == 0
    assert read_plan(folder / "plan").trace.roles["inner.weight"] == ("output",)
    err = capfd.readouterr().err
    assert ("runs the sample for real" in err and line("isnan") in err) == (model == "Deciding")
    assert "def forward" not in err


def test_a_plan_without_a_sample_has_no_trace(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert compiled("made", None) == 0  # a model instance, which is callable like a factory
    assert read_plan(folder / "plan").trace is None and "without --sample" in capsys.readouterr().out
    assert main.status(["compile", "s.relax", "--sample", "f32[4,8]", "-o", "other"]) == 1
    assert "no model" in capsys.readouterr().err and not (folder / "other").exists()


@pytest.mark.parametrize(
    ("model", "sample", "code", "said"),
    [
        ("raises", "f32[4,8]", "RX0420", line("mlp().absent")),
        ("absent", "f32[4,8]", "RX0420", "has no attribute 'absent'"),
        ("number", "f32[4,8]", "RX0420", "gives an object of type int, not a torch.nn.Module"),
        ("mlp", "users_models:no_batch", "RX0421", line("batch[1]")),
        ("mlp", "4,8", "RX0423", "'4,8' is not a sample"),
    ],
)
def test_an_error_is_reported_and_no_plan_written(
    folder: Path, capsys: pytest.CaptureFixture[str], model: str, sample: str, code: str, said: str
) -> None:
    assert compiled(model, sample) == 1
    out, err = capsys.readouterr()
    assert out == "" and err.startswith(f"error[{code}]: ") and said in err and "\n  = help: " in err
    assert not (folder / "plan").exists()


@pytest.mark.parametrize(
    ("model", "sample", "said"),
    [
        ("mlp", "f32[4,9]", "RuntimeError: "),
        ("mlp", "f32[4,8],f32[4]", "TypeError: "),
        ("Broken", "f32[4,8]", line("zeros(3)")),
    ],
)
def test_a_failed_trace_is_reported_and_the_plan_is_written(
    folder: Path, capsys: pytest.CaptureFixture[str], model: str, sample: str, said: str
) -> None:
    assert compiled(model, sample) == 0
    out = capsys.readouterr().out
    assert "the buckets follow the order of registration, since the forward pass has failed" in out and said in out
    assert "without a gradient" not in out and (folder / "plan").exists()


def test_trained_parameters_without_a_gradient_are_named(capsys: pytest.CaptureFixture[str]) -> None:
    model = nn.Linear(8, 4)
    model.bias.requires_grad_(False)
    model.p = nn.ParameterList(torch.zeros(1) for _ in range(7))
    plan = relaxc.compile(SPEC, model=model, sample=torch.ones(4, 8))
    assert "without a gradient: p.0, p.1, p.2, p.3, p.4 and 2 more\n" in capsys.readouterr().err
    assert "bias" not in [p.name for p in plan.manifest.parameters or ()]


@pytest.mark.slow
@pytest.mark.parametrize("in_place", [True, False])
def test_a_compiled_model_is_traced_with_its_plain_names(in_place: bool) -> None:
    model = nn.Sequential(nn.Linear(3, 3, bias=False), nn.Linear(3, 3, bias=False))
    wrapped = (model.compile(backend="aot_eager") or model) if in_place else torch.compile(model, backend="aot_eager")
    manifest = relaxc.compile(SPEC, model=wrapped, sample=torch.ones(3)).manifest
    assert list(manifest.trace.weights) == [p.name for p in manifest.parameters] == ["0.weight", "1.weight"]


def test_compile_in_python_prints_the_order(capsys: pytest.CaptureFixture[str]) -> None:
    model = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 4))
    before = torch.get_rng_state()
    plan = relaxc.compile(SPEC, model=model, sample=(torch.ones(4, 8),))
    assert [p.name for p in plan.manifest.parameters or ()] == ["0.weight", "0.bias", "2.weight", "2.bias"]
    assert "relaxc: the buckets follow the FX graph" in capsys.readouterr().err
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
        "print(sorted({'torch'} & set(sys.modules)), file=sys.stderr)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True, text=True)
    assert done.stderr.splitlines()[-1] == "[]"
