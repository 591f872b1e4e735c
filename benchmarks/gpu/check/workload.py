"""The model, the text and the length of the fine-tuning. `python -m ... MODEL FOLDER` puts a model into a folder."""

import sys
from dataclasses import dataclass
from pathlib import Path

from benchmarks.fine_tuning.study import MODEL

ROOT = Path(__file__).resolve().parents[3]
TINY = "a tiny GPT-2 with random weights"


@dataclass(frozen=True)
class Workload:
    """The settings of all fine-tunings.

    A run ends after a fixed time, since the rate of the link is unknown. So a run of relaxc can make more steps than
    DDP, and has time to build and try its plans.
    """

    model: str
    network: str
    """The emulated link."""
    characters: int
    """The maximum length of the text."""
    seconds: float
    """The training time of a run. The run ends at the first evaluation after this time."""
    options: tuple[str, ...]
    """Further options of examples/fine_tune.py."""
    emulated_time_factor: float = 1
    """A run on the emulated link trains for this multiple of `seconds`."""


REAL = Workload(MODEL, "1Gbps", 5_000_000, 150, ("--steps=1000", "--batch=4", "--length=256"))
REHEARSAL = Workload(TINY, "1Mbps", 20_000, 20, ("--steps=100", "--length=8", "--learning-rate=0.003"))
SLOW_LINK_MBIT = 300
"""Below this rate, a run of DDP with the seconds of `REAL` may time out before its first evaluation."""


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
