"""Problems whose data comes from a fixed random model."""

from dataclasses import dataclass
from functools import cache

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.convergence.problems.images import perceptron
from benchmarks.convergence.problems.problem import HELD_OUT_SEED, Batch, Problem

FIELDS, IDS = 4, 2000
"""A sample of `Clicks` has one of `IDS` ids in each field, such as a user, an item or a page."""
FEATURES, ACTIONS, GROUP = 24, 16, 4
"""The policy sees `FEATURES` numbers, and tries `GROUP` of the `ACTIONS` for each sample."""
HELD_OUT_SAMPLES = 16384


@cache
def fixed_normal(*shape: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(sum(shape)))


@dataclass(frozen=True)
class Clicks(Problem):
    """Predicts clicks from embeddings of ids. The ids follow Zipf's law, so a batch uses few rows of the embedding."""

    size: int

    def model(self) -> nn.Module:
        return _Recommender()

    def batch(self, worker: int, model: nn.Module) -> Batch:
        ids, probabilities = _impressions(self.size)
        return ids, torch.bernoulli(probabilities)

    def held_out(self) -> Batch:
        return _impressions(HELD_OUT_SAMPLES)


def _impressions(count: int) -> tuple[Tensor, Tensor]:
    """Draw the ids of `count` samples, and return them with the true probability of a click."""
    ranks = (IDS ** torch.rand(count, FIELDS)).long()
    ids = ranks * 773 % IDS + IDS * torch.arange(FIELDS)  # a prime factor scatters the frequent ids over the table
    alone, together = fixed_normal(FIELDS * IDS, 2)[ids].unbind(2)
    return ids, torch.sigmoid(0.7 * alone.sum(1) + 0.5 * (together * together.roll(1, 1)).sum(1) - 1)


class _Recommender(nn.Module):
    def __init__(self, width: int = 8) -> None:
        super().__init__()
        self.embedding, self.layers = nn.Embedding(FIELDS * IDS, width), perceptron(FIELDS * width, 64, 1)
        nn.init.normal_(self.embedding.weight, std=0.02)

    def forward(self, ids: Tensor, clicks: Tensor) -> Tensor:
        logits = self.layers(self.embedding(ids).flatten(1)).squeeze(1)
        return functional.binary_cross_entropy_with_logits(logits, clicks)


@dataclass(frozen=True)
class PolicyGradient(Problem):
    """REINFORCE, with the mean reward of the other actions of a group as the baseline.

    The policy also earns `bonus` times its entropy. Otherwise it stops trying some actions, and the seed decides
    the result. The held-out loss is the regret: the earnings of the best policy minus the earnings of this policy.
    """

    size: int
    bonus: float = 0.15

    def model(self) -> nn.Module:
        return _Policy(self.bonus)

    @torch.no_grad()
    def batch(self, worker: int, model: nn.Module) -> Batch:
        features = torch.randn(self.size, FEATURES)
        actions = torch.multinomial(model.layers(features).softmax(1), GROUP, replacement=True)
        rewards = _rewards(features).gather(1, actions)
        others = (rewards.sum(1, keepdim=True) - rewards) / (GROUP - 1)
        return features, actions, rewards - others

    def held_out(self) -> Batch:
        return (torch.randn(HELD_OUT_SAMPLES, FEATURES),)

    @torch.no_grad()
    def held_out_loss(self, model: nn.Module) -> float:
        torch.manual_seed(HELD_OUT_SEED)
        (features,) = self.held_out()
        rewards, logs = _rewards(features), model.layers(features).log_softmax(1)
        best = self.bonus * (rewards / self.bonus).logsumexp(1)
        return float((best - (logs.exp() * (rewards - self.bonus * logs)).sum(1)).mean())


def _rewards(features: Tensor, hidden: int = 32) -> Tensor:
    """Return the reward of each action."""
    activations = torch.tanh(2 * features @ fixed_normal(FEATURES, hidden) / FEATURES**0.5)
    return activations @ fixed_normal(hidden, ACTIONS) / hidden**0.5


class _Policy(nn.Module):
    def __init__(self, bonus: float) -> None:
        super().__init__()
        self.layers, self.bonus = perceptron(FEATURES, 96, 96, ACTIONS), bonus

    def forward(self, features: Tensor, actions: Tensor, advantages: Tensor) -> Tensor:
        logs = self.layers(features).log_softmax(1)
        entropy = -(logs.exp() * logs).sum(1).mean()
        return -(logs.gather(1, actions) * advantages).mean() - self.bonus * entropy
