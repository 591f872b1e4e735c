"""examples/fine_tune.py trains under `relaxc run`, and its study measures correctly."""

from __future__ import annotations

import re
import runpy
import sys
from pathlib import Path

import pytest
import torch
from torchrun import GPT2, output_of, start

from benchmarks.fine_tuning import report
from benchmarks.fine_tuning.training import EXAMPLE, choice_in, steps_in

WORDS = [f"word{number}" for number in range(23)]
LAUNCHER = f"""
import sys
from ports import free_port
from torchrun import fork_workers
fork_workers(sys.argv[1:], 2, ["transformers.trainer", "{GPT2}"], free_port())
"""


def save_tiny_model(folder: Path) -> None:
    """Save a GPT-2 with random weights, and a tokenizer that gives each of `WORDS` its position."""
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

    tokenizer = Tokenizer(models.WordLevel({word: number for number, word in enumerate(WORDS)}))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(folder)
    torch.manual_seed(0)
    config = GPT2Config(vocab_size=len(WORDS), n_embd=32, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
    GPT2LMHeadModel(config).save_pretrained(folder)


@pytest.mark.slow
def test_the_example_reports_the_loss_of_the_saved_model_and_gets_no_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    transformers = pytest.importorskip("transformers")
    monkeypatch.chdir(tmp_path)
    save_tiny_model(tmp_path / "tiny")
    Path("text.txt").write_text(" ".join(WORDS * 40))
    script = [str(EXAMPLE), "tiny", "text.txt", "--steps=10", "--length=8", "--learning-rate=0.01"]
    output = output_of(
        start("-m", "relaxc", "run", "--spec=late_updates", "--", sys.executable, "-c", LAUNCHER, *script)
    )
    account = re.findall(r"relaxc: (?:steps 1 to 10: late_updates|10 steps have sent )", output)
    assert account and output.count("relaxc: ") == 2 + len(account) and "relaxc: attached" in output, output
    assert "relaxc: the buckets follow the FX graph" in output, output
    losses = {step.number: step.loss for step in steps_in(output.splitlines()) if step.loss is not None}
    assert list(losses) == [0, 4, 8, 10] and losses[10] < losses[0] - 0.5, output

    example = runpy.run_path(str(EXAMPLE))
    held_out = example["shuffled_sequences"](list(range(len(WORDS))) * 40, 8)[:24]
    saved = transformers.AutoModelForCausalLM.from_pretrained("fine-tuned")
    assert example["mean_loss"](saved, (held_out,)) == pytest.approx(losses[10], abs=1e-4)


@pytest.mark.slow
def test_the_example_ends_at_the_first_evaluation_after_its_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("transformers")
    monkeypatch.chdir(tmp_path)
    save_tiny_model(tmp_path / "tiny")
    Path("text.txt").write_text(" ".join(WORDS * 40))
    output = output_of(start("-c", LAUNCHER, str(EXAMPLE), "tiny", "text.txt", "--length=8", "--seconds=0"))
    assert [step.number for step in steps_in(output.splitlines())][-1] == 4, output


def test_only_the_docstring_of_the_example_mentions_relaxc() -> None:
    assert "relax" not in EXAMPLE.read_text().split('"""', 2)[2]


def test_a_plan_counts_from_the_start_of_its_trial() -> None:
    def switch(step: int, computing: str, spec: str) -> str:
        return (
            f"step {step}: 1.0 s, peak memory 1.0 GB\nrelaxc: step {step}: a step computes for {computing} and "
            f"waits for 3 s, so the run switches to {spec} for a trial\n"
        )

    log = switch(3, "2 s", "three_bits") + switch(9, "500 ms", "late_updates")
    assert choice_in(log) == {"plans": [[3, "three_bits"], [9, "late_updates"]], "computing": 0.5}


def test_the_saved_runs_start_with_the_same_model_and_text() -> None:
    ddp, *relaxed = report.runs()
    assert all(ddp["losses"][0] == pytest.approx(row["losses"][0], abs=1e-3) for row in relaxed)
