"""Three small models that the benchmarks train. Each takes a batch and returns its mean loss."""

import torch
from torch import Tensor, nn
from torch.nn import functional

VOCABULARY, CONTEXT, LAYERS, HEADS = 128, 32, 2, 2


def attention(qkv: Tensor) -> Tensor:
    """Apply causal attention to a tensor of the shape (batch, CONTEXT, 3, HEADS, features); return one row a token."""
    queries, keys, values = qkv.permute(2, 0, 3, 1, 4)
    mixed = functional.scaled_dot_product_attention(queries, keys, values, is_causal=True)
    return mixed.transpose(1, 2).flatten(2).flatten(0, 1)


class RotaryBlock(nn.Module):
    """A transformer block with rotary positions and no biases."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm1, self.norm2 = nn.LayerNorm(width, bias=False), nn.LayerNorm(width, bias=False)
        self.qkv, self.out = nn.Linear(width, 3 * width, bias=False), nn.Linear(width, width, bias=False)
        self.up, self.down = nn.Linear(width, 4 * width, bias=False), nn.Linear(4 * width, width, bias=False)
        self.pairs = width // HEADS // 2
        angles = torch.outer(torch.arange(CONTEXT), torch.logspace(0, -3, self.pairs))
        of_qkv = torch.stack([angles, angles, torch.zeros_like(angles)], dim=1).unsqueeze(2)
        self.rotation = torch.exp(1j * of_qkv)

    def forward(self, x: Tensor) -> Tensor:
        pairs = torch.view_as_complex(self.qkv(self.norm1(x)).view(-1, CONTEXT, 3, HEADS, self.pairs, 2))
        x = x + self.out(attention(torch.view_as_real(pairs * self.rotation).flatten(-2)))
        return x + self.down(functional.relu(self.up(self.norm2(x))))


class GPT(nn.Module):
    """A GPT with rotary positions, no biases and an output layer of its own."""

    def __init__(self, width: int = 48) -> None:
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, width)
        self.blocks = nn.Sequential(*(RotaryBlock(width) for _ in range(LAYERS)))
        self.norm, self.head = nn.LayerNorm(width, bias=False), nn.Linear(width, VOCABULARY, bias=False)

    def forward(self, tokens: Tensor, targets: Tensor) -> Tensor:
        hidden = self.blocks(self.embedding(tokens.flatten()))
        return functional.cross_entropy(self.head(self.norm(hidden)), targets.flatten())


class Conv1D(nn.Module):
    """A linear layer whose weight has the shape (inputs, outputs), as in Hugging Face's GPT-2."""

    def __init__(self, inputs: int, outputs: int, deviation: float = 0.02) -> None:
        super().__init__()
        self.weight = nn.Parameter(deviation * torch.randn(inputs, outputs))
        self.bias = nn.Parameter(torch.zeros(outputs))

    def forward(self, x: Tensor) -> Tensor:
        return torch.addmm(self.bias, x, self.weight)


class GPT2Block(nn.Module):
    """A block of GPT-2. Each row of `c_attn.weight` holds columns of the queries, the keys and the values."""

    def __init__(self, width: int) -> None:
        super().__init__()
        residual = 0.02 / (2 * LAYERS) ** 0.5
        self.ln_1, self.ln_2 = nn.LayerNorm(width), nn.LayerNorm(width)
        self.c_attn, self.c_proj = Conv1D(width, 3 * width), Conv1D(width, width, residual)
        self.c_fc, self.mlp_proj = Conv1D(width, 2 * width), Conv1D(2 * width, width, residual)

    def forward(self, x: Tensor) -> Tensor:
        x = x + self.c_proj(
            attention(self.c_attn(self.ln_1(x)).unflatten(0, (-1, CONTEXT)).unflatten(2, (3, HEADS, -1)))
        )
        return x + self.mlp_proj(functional.gelu(self.c_fc(self.ln_2(x))))


class GPT2(nn.Module):
    """The layout of Hugging Face's GPT-2: fused projections, biases, learned positions and a tied output layer.

    The width is no multiple of 32, so that no block of a codec is aligned with the queries and keys.
    """

    def __init__(self, width: int = 48) -> None:
        super().__init__()
        self.wte = nn.Parameter(0.02 * torch.randn(VOCABULARY, width))
        self.wpe = nn.Parameter(0.02 * torch.randn(CONTEXT, width))
        self.h, self.ln_f = nn.Sequential(*(GPT2Block(width) for _ in range(LAYERS))), nn.LayerNorm(width)

    def forward(self, tokens: Tensor, targets: Tensor) -> Tensor:
        hidden = self.h((functional.embedding(tokens, self.wte) + self.wpe).flatten(0, 1))
        return functional.cross_entropy(functional.linear(self.ln_f(hidden), self.wte), targets.flatten())


class ConvNet(nn.Module):
    """Three convolutions with batch normalization, for images of 28 x 28 pixels in ten classes."""

    def __init__(self) -> None:
        super().__init__()
        layers: list[nn.Module] = []
        for inputs, outputs in ((1, 8), (8, 16), (16, 32)):
            layers += [nn.Conv2d(inputs, outputs, 3, 2, 1, bias=False), nn.BatchNorm2d(outputs), nn.ReLU()]
        self.layers = nn.Sequential(*layers, nn.Flatten(), nn.Linear(32 * 4 * 4, 10))

    def forward(self, images: Tensor, labels: Tensor) -> Tensor:
        return functional.cross_entropy(self.layers(images), labels)
