"""`relaxc simulate` names the statement that first makes NaN or Inf."""

from contextlib import suppress
from pathlib import Path

import loops
import pytest
import torch
from log_lines import warned
from pool import Pool

from relaxc.cli.main import status
from relaxc.errors import ExchangeError

SPEC = """algorithm mine() {
  state moment = 0
  moment = 0.9 * moment + 0.1 * mean(grad)
  let corrected = moment / (1 - 0.9 ^ %s)
  let update = lr * corrected
  %s
}
relax with mine
"""


def warnings_of(spec: str, folder: Path, capsys: pytest.CaptureFixture[str]) -> list[str]:
    (folder / "mine.relax").write_text(spec)
    assert status(["simulate", str(folder / "mine.relax"), "--workers=2", "--iterations=3", "--task=quadratic"]) == 0
    return [line for line in capsys.readouterr().err.splitlines() if "NaN" in line]


@pytest.mark.parametrize(
    ("statements", "target"),
    [
        ("weight -= update", "`weight`"),
        ("state total = 0; total += update; weight -= total", "state `total`"),
    ],
)
def test_a_division_by_zero_is_traced_to_its_line(
    statements: str, target: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (line,) = warnings_of(SPEC % ("t", statements.replace("; ", "\n  ")), tmp_path, capsys)
    assert f"in iteration 1, {target}" in line and line.endswith("which reads `moment`"), line
    assert "`let corrected = moment / (1 - 0.9 ^ t)` in line 4 of" in line


@pytest.mark.parametrize(
    "spec", [SPEC % ("(t + 1)", "weight -= update"), SPEC % ("t", "weight -= where(t > 0, update, 0)")]
)
def test_a_spec_whose_assignments_are_finite_gets_no_warning(
    spec: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert warnings_of(spec, tmp_path, capsys) == []


def train(rank: int, _workers: int) -> list[str]:
    spec = "algorithm mine() { weight -= lr * grad / t\n every 2 { weight = mean(weight) } } relax with mine"
    model = loops.mlp()
    relaxed = loops.plan(spec).attach(model, optimizer := torch.optim.SGD(model.parameters(), 0.1))
    with warned() as lines, suppress(ExchangeError):
        for step in range(16):
            optimizer.zero_grad()
            loops.loss(model, loops.batch(rank, step)).backward()
            optimizer.step()
        relaxed.detach()
    return lines


def test_a_run_does_not_blame_the_gradients(pool: Pool) -> None:
    for lines in pool.run(train, 2):
        assert any("`relaxc simulate` names it" in line for line in lines), lines
        assert not any("the gradients of rank" in line for line in lines), lines
