"""The model, the text and the length of the fine-tuning. `python -m ... MODEL FOLDER` puts a model into a folder."""

import sys
from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks.end_to_end.fine_tuning.study import MODEL

ROOT = Path(__file__).resolve().parents[3]
TINY = "a tiny GPT-2 with random weights"


@dataclass(frozen=True)
class Workload:
    """The settings of all fine-tunings.

    A run ends after a fixed time, since the rate of the link is unknown. So a run of relaxc can make more steps than
    DDP, and has time to try its plans.
    """

    seconds: float
    """The training time of a run. The run ends at the first evaluation after this time."""
    characters: int
    """The maximum length of the text."""
    network: str | None
    """The emulated link between two workers. With None they use loopback, which needs no privileges."""
    spec: str | None
    """A spec to train with, after DDP and the default."""
    model: str = MODEL
    options: tuple[str, ...] = ("--steps=1000", "--batch=4", "--length=256")
    """Further options of examples/fine_tune.py."""

    def for_mock_gpu(self) -> Workload:
        """Return a workload that is small enough for the mock GPU."""
        options = ("--steps=20", "--length=8", "--learning-rate=0.003")
        return replace(self, characters=20_000, network=self.network and "1Mbps", model=TINY, options=options)


QUICK = Workload(seconds=60, characters=1_000_000, network=None, spec=None)
LONG = Workload(seconds=100, characters=5_000_000, network="1Gbps", spec="late_updates")


def text_of_checkout(characters: int) -> str:
    """Return the start of relaxc's documents and code. This text needs no download, and is new to the model."""
    patterns = ("docs/**/*.md", "relaxc/**/*.py", "tests/**/*.py")
    files = (path for pattern in patterns for path in sorted(ROOT.glob(pattern)))
    return "\n".join(path.read_text(encoding="utf-8") for path in files)[:characters]


def save_model(name: str, folder: Path) -> None:
    """Save the model and its tokenizer, so that the workers need no network. `name` is TINY, a Hub ID or a path."""
    import torch
    from tokenizers import Tokenizer, models
    from transformers import AutoModelForCausalLM, AutoTokenizer, GPT2Config, PreTrainedTokenizerFast

    if name == TINY:
        characters = {chr(number): number for number in range(128)}
        tokenizer = PreTrainedTokenizerFast(tokenizer_object=Tokenizer(models.BPE(characters, [])))
        torch.manual_seed(0)
        sizes = {"vocab_size": len(characters), "n_positions": 8, "n_embd": 32, "n_layer": 1, "n_head": 2}
        model = AutoModelForCausalLM.from_config(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))
    else:
        tokenizer = AutoTokenizer.from_pretrained(name)
        model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    tokenizer.save_pretrained(folder)
    model.save_pretrained(folder)
    print(f"{name}, {model.num_parameters():,} parameters")


if __name__ == "__main__":
    save_model(sys.argv[1], Path(sys.argv[2]))
