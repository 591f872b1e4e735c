"""`relaxc explain --ir` prints each path with its stages, fused kernels and exchanges."""

import io
import re
import shlex
from contextlib import redirect_stdout
from pathlib import Path

import pytest
from cases import one_in
from code_blocks import blocks
from folders import ROOT

from relaxc.cli.main import status
from relaxc.compiler.spec import library

TEMPORARY = re.compile(r"(?<!delayed\()\b(?:(?:codec|message|received|buffer|saved|number|norm)\.\d+|\w+@\d+)")
CODE_COLUMN = 25


def ir_of(*arguments: str) -> str:
    with redirect_stdout(io.StringIO()) as out:
        assert status(["explain", *arguments, "--ir"]) == 0
    return out.getvalue()


@pytest.mark.every_case
@pytest.mark.parametrize("name", one_in(5, library.specs()))
def test_each_path_of_a_library_spec_assigns_a_temporary_before_it_reads_it(name: str) -> None:
    _legend, *statements = ir_of(name).split("\nstatement ")
    assert statements
    for statement in statements:
        header, *paths = statement.split("\npath ")
        assert len({path.splitlines()[0] for path in paths}) == len(paths) > 0, "each path has its own condition"
        for path in paths:
            known = set(re.findall(r"codec\.\d+", header))
            for line in path.splitlines()[1:]:
                target, _, value = line[CODE_COLUMN:].removeprefix("let ").partition(" = ")
                assert set(TEMPORARY.findall(value or target)) <= known, line
                known.add(target)


@pytest.mark.parametrize(
    ("spec", "pattern"),
    [
        ("allreduce", r"path of every iteration: backward exchange grad = mean\(grad, .*\) step optimizer$"),
        ("four_bits", r"statement 2: .* exchange grad = mean\(grad, compress = fitted\(bits = 4"),
        ("delay=1", r"wait delayed\(buffer.0\) backward kernel 2 grad = delayed\(buffer.0\) \* number.0"),
        ("diloco", r"attach kernel 0 .* send buffer.0 = sum\(buffer.0.* path if no block runs: step optimizer$"),
        ("moniqua", r"start send received.0 = mix\(message.0, ring.*decode\(received.0, near = buffer.0\)"),
        ("swarm", r"`after async` starts its exchange: .* path between iterations, if `after async` runs: end_of_step"),
        ("powersgd", r"backward torch saved.1 = saved.0 @ q"),
        ("one_bit_adam", r"path if `phase compressed` runs: post_step kernel"),
        (
            "algorithm a() { state n = 0 \n step \n weight = mean(weight) * n \n n += 1 } relax with a",
            r"scalar n@1 = finite\(n \+ 1, n\) .* \* n scalar n = n@1$",
        ),
    ],
)
def test_the_operations_of_each_family_are_shown_in_order(spec: str, pattern: str) -> None:
    assert re.search(pattern, " ".join(ir_of(spec).split()))


def test_a_file_takes_its_settings(tmp_path: Path) -> None:
    (tmp_path / "mine.relax").write_text("param n = 4\nrelax weights { every = n }")
    assert "path if `every 7` runs:" in ir_of(str(tmp_path / "mine.relax"), "--set", "n=7", "--workers", "4")


@pytest.mark.slow
def test_a_prediction_follows_the_ir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("ir_model.py").write_text("import torch\nmodel = torch.nn.Linear(16, 16)\n")
    options = "--model ir_model:model --sample f32[4,16] --computation 0.1 --network 1Gbps,1ms --workers 2"
    before, _ir, prediction = ir_of("local_sgd", *options.split()).partition(ir_of("local_sgd"))
    assert not before and prediction.startswith("\npredicted: 2 workers")


def test_the_reference_shows_the_real_output() -> None:
    command, output = blocks(ROOT / "docs" / "reference" / "ir.md")
    assert ir_of(*shlex.split(command.text)[2:]) == output.text
