"""The specs, the model and the loop of tests/specs/guarantees/, which tests docs/reference/guarantees.md.

Each test there runs all specs of the library. `make test` runs only the default plans and the recommended specs.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Any

import loops
import pytest
import torch
import torch.distributed as dist
from cases import pairs, round_robin
from same_members import same_members
from torch import nn

import relaxc
from benchmarks.convergence import specs as measured
from relaxc.compiler import pipeline
from relaxc.compiler.spec import library

WORKERS = 2
DDP = "torch's DDP"
RECOMMENDED = (*measured.DEFAULT, *measured.RECOMMENDED)
OTHERS = tuple(name for name in library.specs() if name not in RECOMMENDED)
GUARANTEES = (
    "unused parameters", "zero rows", "zero elements", "corrupt batches", "resumes", "weight decay", "schedules",
    "loss scaling", "freed models",
)  # fmt: skip
ENTRY_POINTS = ("wrapper", "attach", "elastic")
MAX_SETTINGS = {"period": 8, "warmup": 8, "start": 8, "epoch": 4, "double": 8, "longest": 4, "late": 3}
"""Upper bounds for the settings of OTHERS, so that a short run has several rounds and reaches the last phase."""
TOKENS, USED_TOKENS, WIDTH, OUTPUTS = 256, 64, 32, 8
"""The layers are just large enough for the selectors of `late_updates` and `low_rank`."""


def cases(variants: Sequence[Any], of_others: Sequence[Any] | None = None) -> list[Any]:
    """Pair each recommended spec with each variant, and each other spec with two variants in turn.

    `make test` gives each recommended spec only one variant.
    """
    others = dict.fromkeys(round_robin(OTHERS, of_others or variants, each=2))
    return [*pairs(RECOMMENDED, variants), *(pytest.param(*case, marks=pytest.mark.slow) for case in others)]


def lacked_by(name: str) -> set[str]:
    """Return the guarantees that the comments of a spec exclude."""
    exceptions = library.missing_guarantees(pipeline.read_spec(name).text)
    return {each for exception in exceptions for each in re.split(", | and ", exception.partition(":")[0])}


def skip_if_lacked(name: str, guarantee: str) -> None:
    if guarantee in lacked_by(name):
        pytest.skip(f"{name} gives no guarantee for {guarantee}")


@cache
def plan_of(name: str) -> relaxc.Plan:
    text = pipeline.read_spec(name).text
    shortened = re.sub(
        rf"\b({'|'.join(MAX_SETTINGS)}) = (\d+)\b",
        lambda found: f"{found[1]} = {min(int(found[2]), MAX_SETTINGS[found[1]])}",
        text,
    )
    # With a tiny `eps`, the unused rows diverge under qadam and one_bit_adam, which would hide all other results.
    shortened = shortened.replace("eps = 1e-8", "eps = 1e-3")
    return loops.plan(name if name in RECOMMENDED or shortened == text else shortened)


def is_asynchronous(name: str) -> bool:
    return name != DDP and plan_of(name).manifest.has_asynchronous_exchanges


@contextmanager
def distributed(
    module: nn.Module, optimizer: torch.optim.Optimizer, name: str, entry_point: str = "wrapper", **ddp_arguments: Any
) -> Iterator[nn.Module]:
    """Train `module` with DDP or a spec while the block runs. Yield the model that the loop calls."""
    if name == DDP:
        yield nn.parallel.DistributedDataParallel(module, **ddp_arguments)
        return
    with ExitStack() as stack:
        membership = stack.enter_context(same_members(WORKERS)) if entry_point == "elastic" else None
        if entry_point == "wrapper":
            model = relaxed = relaxc.DistributedDataParallel(module, spec=plan_of(name), **ddp_arguments)
        else:
            model, relaxed = module, plan_of(name).attach(module, optimizer, membership=membership)
        yield model
        relaxed.detach()


def steps_of(name: str, count: int, first: int = 0) -> Iterator[int]:
    """Yield the numbers of the steps. Asynchronous workers wait for each other, so that none trains alone."""
    for step in range(first, first + count):
        if is_asynchronous(name):
            dist.barrier()
        yield step


class Network(nn.Module):
    """Maps a token to a vector. Its `layers` have skip connections, so the model learns even if they are frozen."""

    def __init__(self, *layers: str) -> None:
        super().__init__()
        torch.default_generator.manual_seed(0)
        self.embedding = nn.Embedding(TOKENS, WIDTH, _weight=0.3 * torch.randn(TOKENS, WIDTH))
        self.layers = nn.ModuleDict({name: nn.Linear(WIDTH, WIDTH) for name in layers})
        self.head = nn.Linear(WIDTH, OUTPUTS)

    def forward(self, tokens: torch.Tensor, skipped: Sequence[str] = ()) -> torch.Tensor:
        hidden = self.embedding(tokens)
        for name, layer in self.layers.items():
            hidden = hidden if name in skipped else hidden + layer(hidden).tanh()
        return self.head(hidden)


def batch(rank: int, step: int) -> loops.Batch:
    """Return 64 tokens, and their targets with some noise."""
    targets = torch.randn(USED_TOKENS, OUTPUTS, generator=torch.Generator().manual_seed(1))
    draw = torch.Generator().manual_seed(2 + 1000 * rank + step)
    tokens = torch.randint(USED_TOKENS, (64,), generator=draw)
    return tokens, targets[tokens] + 0.2 * torch.randn(64, OUTPUTS, generator=draw)


def held_out_loss(module: Callable[[torch.Tensor], torch.Tensor]) -> float:
    tokens, targets = map(torch.cat, zip(*(batch(WORKERS, step) for step in range(4)), strict=True))
    with torch.no_grad():
        return nn.functional.mse_loss(module(tokens).float(), targets).item()
