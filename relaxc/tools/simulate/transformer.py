"""A small transformer for characters: the model of the task `text`."""

from dataclasses import dataclass

import torch
from torch import Tensor, nn


@dataclass(frozen=True)
class Size:
    """The size of the transformer. `context` is the length of a sequence in characters."""

    vocabulary: int = 96
    context: int = 64
    width: int = 256
    heads: int = 4
    layers: int = 4


class Block(nn.Module):
    """Attention and a feed-forward layer, each with layer norm and a residual connection, on [batch, time, width]."""

    def __init__(self, size: Size) -> None:
        super().__init__()
        self.heads = size.heads
        self.norm1 = nn.LayerNorm(size.width)
        self.qkv = nn.Linear(size.width, 3 * size.width)
        self.out = nn.Linear(size.width, size.width)
        self.norm2 = nn.LayerNorm(size.width)
        self.up = nn.Linear(size.width, 4 * size.width)
        self.down = nn.Linear(4 * size.width, size.width)

    def attend(self, x: Tensor) -> Tensor:
        batch, time, width = x.shape
        q, k, v = self.qkv(x).view(batch, time, 3, self.heads, width // self.heads).permute(2, 0, 3, 1, 4)
        mixed = nn.functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        return self.out(mixed.transpose(1, 2).reshape(batch, time, width))  # type: ignore[no-any-return]

    def forward(self, x: Tensor) -> Tensor:
        x = x + self.attend(self.norm1(x))
        return x + self.down(nn.functional.gelu(self.up(self.norm2(x))))  # type: ignore[no-any-return]


class CharTransformer(nn.Module):
    """Predicts the next character: [batch, time] to logits [batch, time, vocabulary]. By default 3.2 M parameters."""

    def __init__(self, size: Size) -> None:
        super().__init__()
        self.embed = nn.Embedding(size.vocabulary, size.width)
        self.position = nn.Embedding(size.context, size.width)
        self.blocks = nn.Sequential(*(Block(size) for _ in range(size.layers)))
        self.norm = nn.LayerNorm(size.width)
        self.head = nn.Linear(size.width, size.vocabulary, bias=False)
        self.apply(_initialize)
        self._scale_residual_layers(size.layers)

    def _scale_residual_layers(self, layers: int) -> None:
        """Start with small weights in the 2 * layers that add to the residual stream, as GPT-2 does."""
        for name, parameter in self.named_parameters():
            if name.endswith(("out.weight", "down.weight")):
                nn.init.normal_(parameter, std=0.02 / (2 * layers) ** 0.5)

    def forward(self, characters: Tensor) -> Tensor:
        positions = torch.arange(characters.shape[1])
        x = self.embed(characters) + self.position(positions)
        return self.head(self.norm(self.blocks(x)))  # type: ignore[no-any-return]


def _initialize(module: nn.Module) -> None:
    """Start with small weights, which predict all characters equally, and with larger embeddings."""
    if isinstance(module, nn.Embedding):
        nn.init.normal_(module.weight, std=0.3)
    if isinstance(module, nn.Linear):
        nn.init.normal_(module.weight, std=0.02)
    if isinstance(module, nn.Linear) and module.bias is not None:
        nn.init.zeros_(module.bias)
