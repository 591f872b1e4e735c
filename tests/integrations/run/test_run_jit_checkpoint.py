"""Trainer's `enable_jit_checkpoint` lets each rank save by its own clock, which only suits ranks in the same step."""

from pathlib import Path

import pytest
from torchrun import GPT2, on_two_workers, output_of, start

SCRIPT = """
from trainers import make_trainer

for is_enabled in (False, True):
    trainer = make_trainer("out", max_steps=1, ddp_backend="gloo", enable_jit_checkpoint=is_enabled)
    trainer.train()
    if trainer.is_world_process_zero():
        print("next run", flush=True)
"""


@pytest.mark.slow
@pytest.mark.parametrize(("spec", "warnings"), [("late_updates", 1), ("four_bits", 0)])
def test_the_option_gets_a_warning_if_the_ranks_may_be_in_different_steps(
    spec: str, warnings: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SCRIPT)
    command = on_two_workers("train.py", "transformers.trainer", GPT2)
    without, with_option, _ = output_of(start("-m", "relaxc", "run", "--spec", spec, "--", *command)).split("next run")
    assert "enable_jit_checkpoint" not in without
    assert with_option.count("so enable_jit_checkpoint may") == with_option.count("relaxc.ElasticCallback") == warnings
