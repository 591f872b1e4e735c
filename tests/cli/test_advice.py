"""First attempts at a spec get advice that leads to the cure."""

from pathlib import Path

import pytest

from relaxc.cli.main import status


def algorithm(body: str) -> str:
    return f"algorithm a() {{ {body} }} relax with a"


@pytest.mark.parametrize(
    ("spec", "advice"),
    [
        ("compress=top-k", "if `top-k` is one name"),
        ("relax with local-sgd", "if `local-sgd` is one name"),
        ("local-sgd", "did you mean `local_sgd`"),
        ("topology=server", "a mean over all workers needs no topology"),
        ("relax with diloco(period = 10)", "`relax with easgd { period = 8 }`"),
        (algorithm("step()  weight = mean(weight)"), "an algorithm looks like"),
        (algorithm("for i in range(8) { step }"), "an algorithm looks like"),
        (algorithm("grad = sum(grad) / world_size  step"), "built-in names are weight, grad"),
        (algorithm("grad = allreduce(grad)  step"), "to communicate, use mean, sum or mix"),
        (algorithm("weight -= lr * mean(weight.grad)"), "write grad"),
        (algorithm("step  if t % 8 == 0 { weight = mean(weight) }"), "mod(a, b)"),
        (algorithm("step  weight = push(weight, ring)"), "how to write push-sum"),
    ],
)
def test_a_first_attempt_gets_advice(spec: str, advice: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert status(["check", spec]) != 0
    assert advice in capsys.readouterr().err


def test_a_bare_name_points_to_the_file_of_this_name(tmp_path: Path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    assert status(["new", "my_diloco", "--from", "diloco"]) == 0 and status(["check", "my_diloco"]) == 2
    assert "write ./my_diloco.relax" in capsys.readouterr().err


@pytest.mark.parametrize("spec", ["relax momentum", "relax with one_bit_adam { warmup = 10 }"])
def test_explain_names_the_missing_guarantees_of_the_algorithm(spec: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert status(["explain", spec]) == 0
    assert "such a weight moves, and diverges" in capsys.readouterr().out
