"""Small language models. Their text is a dictionary."""

import re
from collections import Counter
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.convergence.problems.problem import WORKERS, Batch, Problem, drawn_rows
from benchmarks.support import data
from benchmarks.support.models import CONTEXT, GPT, VOCABULARY
from benchmarks.support.trainer import adamw, schedule

WORDS = 1024
SHORT_TEXT, LONG_TEXT = 4_000_000, 24_000_000
"""The characters that `words` reads. The long text has about three times the tokens that a long run trains on."""
HELD_OUT_SEQUENCES = 512
BASE = Path(__file__).with_name("base.pt")
"""The weights from which fine-tunings start. The file is kept, since another processor would train other weights."""
BASE_STEPS, BASE_BATCH, BASE_RATE = 2000, 16, 0.008


def dictionary(size: int) -> str:
    """Return about `size` characters of the dictionary's entries, without its preface and its repeated source."""
    entries = data.read(data.DICTIONARY, size)[100_000:].decode("ascii", "ignore")
    return " ".join(entries.replace("[1913 Webster]", "").split())


def sequences(tokens: Tensor, length: int) -> data.Data:
    """Cut a text into sequences with the next tokens as their targets. Every 16th sequence is held out."""
    rows = tokens[: len(tokens) // (length + 1) * (length + 1)].view(-1, length + 1)
    is_held_out = torch.arange(len(rows)) % 16 == 0
    return data.Data(*((part[:, :-1], part[:, 1:]) for part in (rows[~is_held_out], rows[is_held_out])))


def evenly_spaced(samples: Batch, count: int) -> Batch:
    """Return `count` samples from all parts of `samples`."""
    return tuple(tensor[:: len(tensor) // count][:count] for tensor in samples)


@cache
def words(vocabulary: int, characters: int) -> data.Data:
    """Return the start of the dictionary as words and punctuation. Only the `vocabulary` commonest are kept."""
    found = re.findall(r"\w+|\S", dictionary(characters))
    numbers = {word: number for number, (word, _) in enumerate(Counter(found).most_common(vocabulary))}
    return sequences(torch.tensor([numbers[word] for word in found if word in numbers]), CONTEXT)


@cache
def characters(style: str) -> data.Data:
    """Return sequences of characters in one of four styles: prose, etymologies, capitals or reversed.

    The last two styles are the prose in capital letters, and the prose read backwards.
    """
    inputs, targets = data.text().training  # sorted from etymologies to prose
    rows = torch.cat([inputs[:, :1], targets], 1)
    rows = rows[: len(rows) // 4] if style == "etymologies" else rows[len(rows) // 2 :]
    if style == "capitals":
        rows = torch.where((rows >= ord("a")) & (rows <= ord("z")), rows + ord("A") - ord("a"), rows)
    return sequences((rows.flip(1) if style == "reversed" else rows).flatten(), CONTEXT)


@dataclass(frozen=True)
class Words(Problem):
    """A GPT of words. As in GPT-2, the output layer is tied to the embedding, and most of its rows are rarely used."""

    size: int
    width: int = 48

    def model(self) -> nn.Module:
        model = GPT(self.width)
        model.embedding, model.head = nn.Embedding(WORDS, self.width), nn.Linear(self.width, WORDS, bias=False)
        model.embedding.weight = model.head.weight
        return model

    def text(self) -> data.Data:
        return words(WORDS, SHORT_TEXT)

    def batch(self, worker: int, model: nn.Module) -> Batch:
        return drawn_rows(self.text().training, self.size)

    def held_out(self) -> Batch:
        return evenly_spaced(self.text().held_out, HELD_OUT_SEQUENCES)


@dataclass(frozen=True)
class MoreWords(Words):
    """The same GPT with enough text for a long run."""

    def text(self) -> data.Data:
        return words(WORDS, LONG_TEXT)


@dataclass(frozen=True)
class LargeVocabulary(Words):
    """A GPT of words with an untied output layer, as in Llama. Most words don't occur in a given step."""

    vocabulary: int = 4096

    def model(self) -> nn.Module:
        model = GPT(self.width)
        model.embedding = nn.Embedding(self.vocabulary, self.width)
        model.head = nn.Linear(self.width, self.vocabulary, bias=False)
        return model

    def text(self) -> data.Data:
        return words(self.vocabulary, LONG_TEXT)


@dataclass(frozen=True)
class Characters(Problem):
    """A GPT of characters on the whole text."""

    size: int
    width: int = 48

    def model(self) -> nn.Module:
        return GPT(self.width)

    def batch(self, worker: int, model: nn.Module) -> Batch:
        return drawn_rows(data.text().training, self.size)

    def held_out(self) -> Batch:
        return data.text().held_out


@dataclass(frozen=True)
class Recurrent(Characters):
    """An LSTM on the same text."""

    def model(self) -> nn.Module:
        return _Lstm(self.width)


class _Lstm(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.embedding, self.head = nn.Embedding(VOCABULARY, width // 2), nn.Linear(width, VOCABULARY)
        self.lstm = nn.LSTM(width // 2, width, batch_first=True)

    def forward(self, tokens: Tensor, targets: Tensor) -> Tensor:
        hidden, _ = self.lstm(self.embedding(tokens))
        return functional.cross_entropy(self.head(hidden).flatten(0, 1), targets.flatten())


@dataclass(frozen=True)
class FineTuning(Problem):
    """A GPT that has learned prose goes on with other text.

    Attributes:
        styles: The style of each worker's text, as `characters` takes it.
        lora_rank: If not 0, only adapters of this rank are trained, on the matrices of the blocks.
    """

    size: int
    styles: tuple[str, ...] = ("etymologies",) * WORKERS
    lora_rank: int = 0

    def model(self) -> nn.Module:
        model = GPT()
        model.load_state_dict(base_weights())
        if self.lora_rank:
            for block in model.requires_grad_(False).blocks:
                for name in ("qkv", "out", "up", "down"):
                    setattr(block, name, _Lora(getattr(block, name), self.lora_rank))
        return model

    def batch(self, worker: int, model: nn.Module) -> Batch:
        return drawn_rows(characters(self.styles[worker]).training, self.size)

    def held_out(self) -> Batch:
        styles = dict.fromkeys(self.styles)
        parts = [evenly_spaced(characters(style).held_out, HELD_OUT_SEQUENCES // len(styles)) for style in styles]
        return tuple(map(torch.cat, zip(*parts, strict=True)))


@dataclass(frozen=True)
class FineTuningInBf16(FineTuning):
    """The same with weights and gradients in bf16."""

    def model(self) -> nn.Module:
        return _ComputingInF32(super().model().bfloat16())


class _ComputingInF32(nn.Module):
    """Calls a model with f32 copies of its weights, since most CPUs multiply bf16 slowly."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model

    def forward(self, tokens: Tensor, targets: Tensor) -> Tensor:
        weights = {name: weight.float() for name, weight in self.model.named_parameters()}
        return torch.func.functional_call(self.model, weights, (tokens, targets))


class _Lora(nn.Module):
    """A frozen linear layer plus the product of two thin matrices (Hu et al. 2021)."""

    def __init__(self, frozen: nn.Linear, rank: int) -> None:
        super().__init__()
        self.frozen = frozen
        self.down = nn.Linear(frozen.in_features, rank, bias=False)
        self.up = nn.Linear(rank, frozen.out_features, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, x: Tensor) -> Tensor:
        return self.frozen(x) + self.up(self.down(x))


def base_weights() -> dict[str, Tensor]:
    """Return the weights of a GPT that has learned prose. If their file is missing, they are trained and saved."""
    if not BASE.exists():
        with torch.random.fork_rng():
            torch.manual_seed(0)
            torch.save(_trained_on_prose().half().state_dict(), BASE)
    return torch.load(BASE)


def _trained_on_prose() -> nn.Module:
    model = GPT()
    optimizer = adamw(model)
    for step in range(BASE_STEPS):
        for group in optimizer.param_groups:
            group["lr"] = BASE_RATE * schedule(step, BASE_STEPS)
        model(*drawn_rows(characters("prose").training, BASE_BATCH)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    return model
