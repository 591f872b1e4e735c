"""Regressions whose gradients differ greatly in size, between neighbouring elements or between steps.

Adam and clipping cope with such gradients. A codec may round the small ones to 0, or add the compression error of a
large one to them.
"""

from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.convergence.problems.problem import Batch, Problem

WIDTH, OUTPUTS = 128, 4
HELD_OUT_SAMPLES = 4096


def _units(factor: float, every: int) -> Tensor:
    """Return a factor for each column, which is 1 except in one of `every` columns."""
    return torch.where(torch.arange(WIDTH) % every == every - 1, factor, 1.0)


class _Layer(nn.Module):
    """A linear layer without a bias. Its weight has the layout of nn.Linear, or of GPT-2's Conv1D if `transposed`.

    A weight of three dimensions is a stack of layers, whose outputs are concatenated.
    """

    def __init__(self, weight: Tensor, transposed: bool) -> None:
        super().__init__()
        self.weight, self.transposed = nn.Parameter(weight.T.contiguous() if transposed else weight), transposed

    def forward(self, x: Tensor) -> Tensor:
        return x @ self.weight if self.transposed else functional.linear(x, self.weight.flatten(end_dim=-2))


@dataclass(frozen=True)
class _Regression(Problem):
    """A problem whose batches have `size` rows of normal numbers. The targets are some of these numbers."""

    size: int

    def batch(self, worker: int, model: nn.Module) -> Batch:
        return (torch.randn(self.size, WIDTH),)

    def held_out(self) -> Batch:
        return (torch.randn(HELD_OUT_SAMPLES, WIDTH),)


class _Perceptron(nn.Module):
    """Predicts the first columns. It sees each column times its unit, and its first weights make up for the units."""

    def __init__(self, units: Tensor, transposed: bool = False) -> None:
        super().__init__()
        self.units = units
        self.trunk = _Layer(nn.Linear(WIDTH, WIDTH).weight.detach() / units, transposed)
        self.head = nn.Linear(WIDTH, OUTPUTS)

    def features(self, x: Tensor) -> Tensor:
        return self.trunk(x * self.units).tanh()

    def forward(self, x: Tensor) -> Tensor:
        return functional.mse_loss(self.head(self.features(x)), x[:, :OUTPUTS])


@dataclass(frozen=True)
class RawInputs(_Regression):
    """One input in 32 is `factor` times as large as the others, as in a table that nobody has normalized."""

    transposed: bool
    factor: float = 100.0

    def model(self) -> nn.Module:
        return _Perceptron(_units(self.factor, 32), self.transposed)


@dataclass(frozen=True)
class RawTargets(_Regression):
    """A linear model predicts all columns. One target in 16 has noise that is `factor` times as large as a column.

    The held-out loss has only the other targets, since the noise would hide them.
    """

    transposed: bool
    factor: float = 1000.0

    def model(self) -> nn.Module:
        return _NoisyTargets(_units(self.factor, 16) - 1, self.transposed)


@dataclass(frozen=True)
class HalfRawTargets(_Regression):
    """As `RawTargets`, but every second target is noisy. So half of the elements in each block of a codec are large."""

    factor: float = 100.0

    def model(self) -> nn.Module:
        return _NoisyTargets(_units(self.factor, 2) - 1, transposed=False)


class _NoisyTargets(nn.Module):
    def __init__(self, noise: Tensor, transposed: bool) -> None:
        super().__init__()
        self.noise, self.layer = noise, _Layer(torch.zeros(WIDTH, WIDTH), transposed)

    def forward(self, x: Tensor) -> Tensor:
        errors = (self.layer(x) - x - self.noise * torch.randn_like(x)).square()
        return errors.mean() if self.training else errors[:, self.noise == 0].mean()


@dataclass(frozen=True)
class HalfDenseTargets(_Regression):
    """As `HalfRawTargets`, but each target depends on all columns, so a weak row can't learn from a few large gradient
    elements.

    With several `experts`, the weight is a stack of matrices. Each expert has its own targets. The noisy rows alternate
    from one expert to the next.
    """

    transposed: bool
    experts: int = 1
    factor: float = 100.0

    def model(self) -> nn.Module:
        of_experts = (_units(self.factor, 2) - 1).chunk(self.experts)
        return _DenseTargets([noise.roll(index) for index, noise in enumerate(of_experts)], self.transposed)


@dataclass(frozen=True)
class HalfNoisyExperts(_Regression):
    """As `HalfDenseTargets`, but all targets of every second expert are noisy. A block of a codec has two experts."""

    experts: int = 8
    factor: float = 100.0

    def model(self) -> nn.Module:
        of_experts = _units(self.factor, 2)[: self.experts] - 1
        return _DenseTargets([noise.expand(WIDTH // self.experts) for noise in of_experts], transposed=False)


class _DenseTargets(nn.Module):
    """`noise` has the size of each target's additional noise, by expert."""

    def __init__(self, noise: list[Tensor], transposed: bool) -> None:
        super().__init__()
        self.noise = torch.cat(noise)
        self.truth = torch.randn(WIDTH, WIDTH, generator=torch.Generator().manual_seed(0)) / WIDTH**0.5
        self.layer = _Layer(torch.zeros(len(noise), len(noise[0]), WIDTH).squeeze(0), transposed)

    def forward(self, x: Tensor) -> Tensor:
        errors = self.layer(x) - x @ self.truth
        if self.training:
            return (errors - (self.noise + 0.5) * torch.randn_like(x)).square().mean()
        return errors[:, self.noise == 0].square().mean()


@dataclass(frozen=True)
class Spikes(_Regression):
    """The loss of a batch is `factor` times as large with the probability `share`."""

    share: float = 0.025
    factor: float = 1e5

    def model(self) -> nn.Module:
        return _WithSpikes(self.share, self.factor)


class _WithSpikes(_Perceptron):
    def __init__(self, share: float, factor: float) -> None:
        super().__init__(torch.ones(WIDTH))
        self.share, self.factor = share, factor

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x) * (self.factor if self.training and torch.rand(()) < self.share else 1)


@dataclass(frozen=True)
class TwoLosses(_Regression):
    """A second head on the same trunk has noisy targets of the size `factor`, as a value function has.

    The two losses take turns, so the recipe needs an optimizer for each. The held-out loss is the smaller loss.
    """

    factor: float = 100.0

    def model(self) -> nn.Module:
        return _TwoHeads(self.factor)


class _TwoHeads(_Perceptron):
    def __init__(self, factor: float) -> None:
        super().__init__(torch.ones(WIDTH))
        self.value, self.factor, self.passes = nn.Linear(WIDTH, 1), factor, 0

    def forward(self, x: Tensor) -> Tensor:
        self.passes += 1
        of_value = functional.mse_loss(self.value(self.features(x)), self.factor * torch.randn(len(x), 1))
        # The head whose turn it isn't gets zeros, since the interpreter needs a gradient for each parameter.
        return torch.stack([super().forward(x), of_value])[self.passes % 2 if self.training else 0]
