"""`relaxc compile` says what it has made."""

import re
from pathlib import Path

import pytest

from relaxc.base.resources import is_plan
from relaxc.build.plan_directory import read_plan
from relaxc.cli.main import status

MODEL = """
from torch import nn

class Reversed(nn.Module):
    '''Its layers run against the order of their registration, and fill more buckets than the table has rows.'''

    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(1024, 1024, device="meta") for _ in range(20))
        self.table = nn.Embedding(1024, 1024, device="meta")

    def forward(self, tokens):
        x = self.table(tokens)
        for layer in reversed(self.layers):
            x = layer(x)
        return x
"""


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("spec", "kernels", "sends", "transport"),
    [
        ("four_bits", r"\d+ in C\+\+ and CUDA, compiled for this CPU", "12.6 % of DDP's bytes, for GPT-2", "NCCL"),
        ("allreduce", "none", "100 % of DDP's bytes", "NCCL"),
        ('relax gradients for "of_my_model"', "none", "run `relaxc explain", "NCCL"),
        (
            "cluster { workers = 8 } relax gradients { delay = 1, compensate = none }",
            "",
            "100 % .* 8 workers",
            "Gloo.*--transport nccl",
        ),
        pytest.param("swarm", r"\d+", "at most", "Gloo, since .* asynchronous", marks=pytest.mark.slow),
    ],
)
def test_the_kernels_the_bytes_the_transport_and_the_embedding_are_named(
    spec: str, kernels: str, sends: str, transport: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert status(["compile", spec, "-o", "plan"]) == 0
    out = capsys.readouterr().out
    assert re.search(rf"\n  kernels: +{kernels}.*\n  sends: +{sends}.*\n  transport: {transport}", out), out
    assert "\n  from relaxc import DistributedDataParallel\n" in out
    (folder,) = re.findall(r'\n  model = DistributedDataParallel\(model, spec="(.*)"\)\n$', out)
    assert is_plan(folder) and "bucket" not in out


def test_a_wrong_sample_leaves_the_trace_to_the_first_batch(capsys: pytest.CaptureFixture[str]) -> None:
    Path("narrow_model.py").write_text("import torch\nmodel = lambda: torch.nn.Linear(8, 1)")
    assert status(["compile", "allreduce", "--model", "narrow_model:model", "--sample", "f32[4,9]", "-o", "plan"]) == 0
    out = capsys.readouterr().out
    assert "the forward pass has failed" in out and "will trace the model again" in out
    assert read_plan(Path("plan")).trace is None


@pytest.mark.slow
def test_with_a_model_the_buckets_follow_its_graph(capsys: pytest.CaptureFixture[str]) -> None:
    Path("reversed_model.py").write_text(MODEL)
    assert status(["compile", "four_bits", "--model", "reversed_model:Reversed", "--sample", "i64[4]"]) == 0
    out = capsys.readouterr().out
    schedule = out[out.index("the buckets follow") : out.index("embed it")].splitlines()
    order, _header, *rows = schedule
    assert len(schedule) <= 11 and "FX graph" in order and "for this model" in out
    assert re.fullmatch(r"  0 to \d .* output, other +layers\.0\.weight and \d more", rows[0]), out
    assert "embedding" in rows[-1] and int(rows[1].split()[0]) == int(rows[0].split()[2]) + 1
    sizes, sent = zip(*(map(float, re.findall(r"([\d.]+) MB", row)) for row in rows), strict=True)
    assert sum(sizes) == pytest.approx(21 * 4 * 1024**2 / 1e6, rel=0.01)
    assert sum(sent) == pytest.approx(1.5 * sum(sizes) / 8, rel=0.03), "4 workers send 1.5 times 4 of 32 bits"


def test_a_small_bucket_is_shown_in_bytes(capsys: pytest.CaptureFixture[str]) -> None:
    Path("small_model.py").write_text("import torch\nmodel = torch.nn.Linear(16, 16, bias=False)\n")
    assert status(["compile", "allreduce", "--model", "small_model:model"]) == 0
    assert re.search(r"\n  0 +1,024 bytes +1,536 bytes ", capsys.readouterr().out)
