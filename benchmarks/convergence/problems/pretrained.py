"""Real pretrained models, which transformers downloads from Hugging Face. All their parameters are fine-tuned."""

from dataclasses import dataclass
from functools import cache

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.convergence.problems.images import CLASSES
from benchmarks.convergence.problems.problem import Batch, Problem, drawn_rows
from benchmarks.convergence.problems.text import dictionary, evenly_spaced, sequences
from benchmarks.support import data


@dataclass(frozen=True)
class PretrainedLanguage(Problem):
    """A causal language model learns the dictionary, in sequences of `length` tokens."""

    name: str
    size: int
    length: int

    def model(self) -> nn.Module:
        from transformers import AutoModelForCausalLM  # it takes seconds to import

        return _NextToken(AutoModelForCausalLM.from_pretrained(self.name, dtype=torch.float32).train())

    def batch(self, worker: int, model: nn.Module) -> Batch:
        return drawn_rows(_tokens(self.name, self.length).training, self.size)

    def held_out(self) -> Batch:
        return evenly_spaced(_tokens(self.name, self.length).held_out, 64)


@cache
def _tokens(name: str, length: int) -> data.Data:
    from transformers import AutoTokenizer

    return sequences(
        torch.tensor(AutoTokenizer.from_pretrained(name)(dictionary(600_000), verbose=False).input_ids), length
    )


class _NextToken(nn.Module):
    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model

    def forward(self, tokens: Tensor, targets: Tensor) -> Tensor:
        return functional.cross_entropy(self.model(tokens, use_cache=False).logits.flatten(0, 1), targets.flatten())


@dataclass(frozen=True)
class PretrainedMaskedLanguage(PretrainedLanguage):
    """Masked language modelling on the same text, with 15 % of the tokens masked."""

    def model(self) -> nn.Module:
        from transformers import AutoTokenizer, BertForMaskedLM

        mask = AutoTokenizer.from_pretrained(self.name).mask_token_id
        return _MaskedTokens(BertForMaskedLM.from_pretrained(self.name).train(), mask)

    def held_out(self) -> Batch:
        return _tokens(self.name, self.length).held_out


class _MaskedTokens(nn.Module):
    def __init__(self, model: nn.Module, mask: int) -> None:
        super().__init__()
        self.model, self.mask = model, mask

    def forward(self, tokens: Tensor, _next_tokens: Tensor) -> Tensor:
        is_masked = torch.rand(tokens.shape).argsort(1) < round(0.15 * tokens.shape[1])
        hidden = self.model.bert(tokens.masked_fill(is_masked, self.mask)).last_hidden_state
        return functional.cross_entropy(self.model.cls(hidden[is_masked]), tokens[is_masked])


@dataclass(frozen=True)
class PretrainedVision(Problem):
    """A classifier of ImageNet gets a new output layer, and learns Fashion-MNIST at twice its size."""

    name: str
    size: int

    def model(self) -> nn.Module:
        from transformers import AutoModel

        return _NewClasses(AutoModel.from_pretrained(self.name).train())

    def batch(self, worker: int, model: nn.Module) -> Batch:
        return drawn_rows(data.images().training, self.size)

    def held_out(self) -> Batch:
        return tuple(tensor[:2048] for tensor in data.images().held_out)


class _NewClasses(nn.Module):
    def __init__(self, backbone: nn.Module) -> None:
        super().__init__()
        self.backbone, self.head = backbone, nn.Linear(backbone.config.hidden_sizes[-1], CLASSES)

    def forward(self, images: Tensor, labels: Tensor) -> Tensor:
        pixels = functional.interpolate(images, scale_factor=2, mode="bilinear").expand(-1, 3, -1, -1)
        return functional.cross_entropy(self.head(self.backbone(pixels).pooler_output.flatten(1)), labels)
