"""The test tasks for the two slowest networks. Each has 960 steps, since a short run is unfair to long periods.

They were chosen before any method had run on them. No spec and no library may be tuned on them.
"""

from dataclasses import dataclass
from functools import cache

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.convergence.problems import images, text
from benchmarks.convergence.problems.problem import Batch, Problem, drawn_rows
from benchmarks.convergence.tasks import ADAMW, PRETRAINING, TRAINER, Task
from benchmarks.end_to_end.baselines.settings import STEPS
from benchmarks.support import data
from benchmarks.support.models import GPT2

BERT_TINY = "google/bert_uncased_L-2_H-128_A-2"
MARKS = (",", ".", ";", "(", ")", "[", "]")
KEPT_TOKENS, LENGTH = 2048, 32
"""BERT-Tiny keeps only its commonest tokens, so that the embedding is about a third of the model, as in GPT-2."""


@dataclass(frozen=True)
class Gpt2OfCharacters(text.Characters):
    """A GPT of characters with GPT-2's layout."""

    def model(self) -> nn.Module:
        return GPT2(self.width)


@dataclass(frozen=True)
class Convolutions(images.Images):
    """A convolutional classifier with group normalization."""

    def model(self) -> nn.Module:
        return _Convolutions()


class _Convolutions(nn.Sequential):
    def __init__(self) -> None:
        layers: list[nn.Module] = []
        for inputs, outputs, stride in (1, 16, 2), (16, 48, 2), (48, 64, 1):
            layers += [nn.Conv2d(inputs, outputs, 3, stride, 1), nn.GroupNorm(4, outputs), nn.GELU()]
        super().__init__(*layers, nn.Flatten(), nn.Linear(64 * 4 * 4, images.CLASSES))

    def forward(self, pixels: Tensor, labels: Tensor) -> Tensor:
        return functional.cross_entropy(super().forward(pixels), labels)


@dataclass(frozen=True)
class Punctuation(Problem):
    """BERT-Tiny gets a new output layer, and learns which of MARKS was removed after each token of the dictionary."""

    size: int

    def model(self) -> nn.Module:
        from transformers import BertModel  # it takes seconds to import

        bert = BertModel.from_pretrained(BERT_TINY, add_pooling_layer=False, attn_implementation="eager")
        return _Tagger(bert.train(), kept=_without_marks()[0])

    def batch(self, worker: int, model: nn.Module) -> Batch:
        return drawn_rows(_without_marks()[1].training, self.size)

    def held_out(self) -> Batch:
        return text.evenly_spaced(_without_marks()[1].held_out, 1024)


@cache
def _without_marks() -> tuple[Tensor, data.Data]:
    """Return the ids of the kept tokens, and the samples. Row 0 of the kept tokens stands for all other tokens."""
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(BERT_TINY)
    ids = torch.tensor(tokenizer(text.dictionary(text.SHORT_TEXT), verbose=False).input_ids)
    marks = torch.zeros(len(tokenizer), dtype=torch.long)
    marks[tokenizer.convert_tokens_to_ids(list(MARKS))] = torch.arange(1, 1 + len(MARKS))
    stays = marks[ids[:-1]] == 0
    tokens, labels = ids[:-1][stays], marks[ids[1:]][stays]
    commonest = tokens.bincount().argsort(descending=True, stable=True)[: KEPT_TOKENS - 1]
    kept = torch.cat([torch.tensor([tokenizer.unk_token_id]), commonest])
    rows = torch.zeros_like(marks).index_put_((kept,), torch.arange(KEPT_TOKENS))
    inputs, targets = text.sequences(rows[tokens], LENGTH), text.sequences(labels, LENGTH)
    return kept, data.Data((inputs.training[0], targets.training[0]), (inputs.held_out[0], targets.held_out[0]))


class _Tagger(nn.Module):
    def __init__(self, bert: nn.Module, kept: Tensor) -> None:
        super().__init__()
        self.embeddings, self.encoder = bert.embeddings, bert.encoder
        self.head = nn.Linear(bert.config.hidden_size, 1 + len(MARKS))
        for name, rows in ("word_embeddings", kept), ("position_embeddings", torch.arange(LENGTH)):
            weight = getattr(self.embeddings, name).weight.detach()[rows]
            setattr(self.embeddings, name, nn.Embedding.from_pretrained(weight, freeze=False))

    def forward(self, tokens: Tensor, labels: Tensor) -> Tensor:
        hidden = self.encoder(self.embeddings(tokens)).last_hidden_state
        return functional.cross_entropy(self.head(hidden).flatten(0, 1), labels.flatten())


# fmt: off
TEST_TASKS = (
    Task("characters", "the pretraining of a small GPT-2 of characters",
         Gpt2OfCharacters(4, width=64), PRETRAINING, STEPS, 0.004, is_test=True),
    Task("convolutions", "a convolutional classifier of images",
         Convolutions(16), ADAMW, STEPS, 0.004, is_test=True),
    Task("punctuation", "a fine-tuning of BERT-Tiny that restores punctuation",
         Punctuation(4), TRAINER, STEPS, 0.001, is_test=True),
)
"""The search for DDP's best learning rate starts at these rates."""
# fmt: on
