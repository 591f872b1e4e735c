"""A warning of the compiler reaches the author of a spec, on each path from the spec to the training."""

import re
from pathlib import Path

import loops
import pytest
import torch
from log_lines import warned
from pool import Pool

import relaxc
from relaxc.cli.main import status
from relaxc.compiler import pipeline
from relaxc.tools.editor.analysis import diagnose

UNUSED = "param spare = 1\nrelax gradients\n"
FLIPPED = """
codec flipped() { per block(64)  send v: int(8) = x  receive = -v }
relax gradients { compress = flipped, feedback = both }
"""


def train(rank: int, _workers: int, path: str, spec: Path) -> list[str]:
    model = net = loops.mlp()
    optimizer = loops.sgd(net)
    with warned() as lines:
        if path == "wrapper":
            model = relaxc.DistributedDataParallel(net, spec=spec)
        elif path == "comm_hook":
            model = torch.nn.parallel.DistributedDataParallel(net)
            model.register_comm_hook(relaxc.Exchange(spec, model), relaxc.comm_hook)
        else:
            _relaxed = getattr(relaxc, path)(spec).attach(net, optimizer)
        for iteration in range(2):
            loops.step(model, optimizer, rank, iteration)
    return lines


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("path", "is_compiled"),
    [("compile", False), ("load", True), ("wrapper", False), ("wrapper", True), ("comm_hook", False)],
)
def test_rank_0_logs_a_warning_once(pool: Pool, tmp_path: Path, path: str, is_compiled: bool) -> None:
    (file := tmp_path / "mine.relax").write_text(UNUSED)
    assert status(["compile", str(file), "-o", str(tmp_path / "plan")]) == 0
    first, second = pool.run(train, 2, path, tmp_path / "plan" if is_compiled else file)
    assert sum("[RX0110]" in line and "`spare` is never used" in line for line in first) == 1 and not second


@pytest.mark.parametrize(("code", "spec"), [("RX0383", FLIPPED), ("RX0384", "relax gradients { compress = topk(1%) }")])
def test_check_compile_and_the_editor_give_the_same_warning(code: str, spec: str, tmp_path: Path, capsys) -> None:
    for command in (["check"], ["compile", "-o", str(tmp_path / "plan")]):
        assert status([*command, spec]) == 0
        assert re.findall(r"warning\[(\w+)\]", capsys.readouterr().err) == [code]
    assert [each.code for each in diagnose(pipeline.read_spec(spec))] == [code]


def test_explain_shows_a_warning_once(capsys) -> None:
    assert status(["explain", FLIPPED]) == 0
    assert capsys.readouterr().err.count("[RX0383]") == 1


def test_a_plan_without_a_number_of_workers_warns_of_a_large_gamma() -> None:
    (warning,) = relaxc.compile("relax with choco { compress = topk(1%) }").manifest.warnings
    assert warning.startswith("[RX0371]")


def test_a_file_with_a_name_of_the_library_is_not_ignored_in_silence(tmp_path: Path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    assert status(["new", "diloco", "--from", "diloco"]) == 2
    assert "would take precedence" in capsys.readouterr().err
    Path("four_bits.relax").write_text(UNUSED)
    with warned("write ./four_bits.relax"):
        relaxc.compile("four_bits")
