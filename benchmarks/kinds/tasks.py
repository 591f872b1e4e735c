"""The tasks: a problem with the settings of its training.

The test tasks were chosen before any plan had run on them. No spec may be tuned on them.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

import torch
from torch import nn

from benchmarks.kinds.problems import generated, images, pretrained, text
from benchmarks.kinds.problems.problem import Problem
from relaxc.tools.simulate.tasks import warm_up_and_cosine


@dataclass(frozen=True)
class Recipe:
    """How a model is trained, except for the learning rate and the steps.

    Attributes:
        optimizer: "adamw", or "sgd" with Nesterov's momentum.
        weight_decay: It applies to matrices only.
        warms_up: True for a warm-up of 10 % of the steps and a cosine decay, False for a linear decay from the start.
        clip: The largest norm of the gradients, or None.
    """

    optimizer: str = "adamw"
    betas: tuple[float, float] = (0.9, 0.999)
    weight_decay: float = 0.0
    warms_up: bool = True
    clip: float | None = 1.0

    def make_optimizer(self, parameters: Mapping[str, nn.Parameter]) -> torch.optim.Optimizer:
        groups = [
            {"params": [p for p in parameters.values() if p.ndim > 1], "weight_decay": self.weight_decay},
            {"params": [p for p in parameters.values() if p.ndim < 2], "weight_decay": 0.0},
        ]
        if self.optimizer == "sgd":
            return torch.optim.SGD(groups, momentum=self.betas[0], nesterov=True)
        return torch.optim.AdamW(groups, betas=self.betas, fused=True)

    def rate_factor(self, step: int, steps: int) -> float:
        return warm_up_and_cosine(step, steps) if self.warms_up else 1 - step / steps


PRETRAINING = Recipe(betas=(0.9, 0.95), weight_decay=0.1)
TRAINER = Recipe(warms_up=False)
"""The defaults of Hugging Face's Trainer."""
ADAMW = Recipe(weight_decay=0.01)
UNCLIPPED = Recipe(clip=None)
SGD = Recipe("sgd", weight_decay=5e-4, clip=None)


@dataclass(frozen=True)
class Task:
    """A training. The fields of its `repr` decide the result.

    Attributes:
        rate: The highest learning rate.
        on_workers: Whether real workers train. Otherwise the interpreter does.
        is_tuned: Whether `rate` is DDP's best one, in steps of a factor of 2.
        has_sites: Whether each worker has another kind of data.
    """

    name: str = field(repr=False)
    description: str = field(repr=False)
    problem: Problem
    recipe: Recipe
    steps: int
    rate: float
    on_workers: bool = False
    is_test: bool = field(default=False, repr=False)
    is_tuned: bool = field(default=True, repr=False)
    has_sites: bool = field(default=False, repr=False)


# fmt: off
SMALL = (
    Task("pretraining", "a GPT of words with a tied embedding",
         text.Words(4), PRETRAINING, 240, 0.008),
    Task("fine_tuning", "a short fine-tuning of a small GPT",
         text.FineTuning(4), TRAINER, 120, 0.008),
    Task("cautious", "the same with an eighth of the best learning rate",
         text.FineTuning(4), TRAINER, 120, 0.001, is_tuned=False),
    Task("lora", "the same with LoRA",
         text.FineTuning(4, lora_rank=8), TRAINER, 120, 0.032),
    Task("text_sites", "a fine-tuning in which each worker has another style of text",
         text.FineTuning(4, ("prose", "etymologies", "capitals", "reversed")), TRAINER, 120, 0.008, has_sites=True),
    Task("flow_small", "flow matching with a small batch",
         images.Flow(16), ADAMW, 320, 0.008),
    Task("flow_large", "the same with 16 times the batch",
         images.Flow(256), ADAMW, 160, 0.016),
    Task("clicks", "a recommender with sparse embeddings",
         generated.Clicks(128), UNCLIPPED, 240, 0.016),
    Task("policy", "policy gradient, which samples from the model",
         generated.PolicyGradient(32), ADAMW, 240, 0.008),
    Task("masked", "a transformer that restores masked rows of images",
         images.MaskedImages(8), ADAMW, 200, 0.008, is_test=True),
    Task("batch_norm", "a residual network with BatchNorm and SGD",
         images.ResidualNetwork(16), SGD, 200, 0.025, is_test=True),
    Task("recurrent", "an LSTM of characters",
         text.Recurrent(4, width=64), ADAMW, 240, 0.064, is_test=True),
    Task("contrastive", "two towers with negatives from the batch",
         images.Contrastive(64), PRETRAINING, 240, 0.008, is_test=True),
    Task("image_sites", "a classifier whose workers mostly see their own classes",
         images.ClassesBySite(32), UNCLIPPED, 240, 0.016, is_test=True, has_sites=True),
)
REAL = (
    Task("distilgpt2", "a fine-tuning of distilgpt2, with 82 million parameters",
         pretrained.PretrainedLanguage("distilbert/distilgpt2", 2, 64), TRAINER, 48, 2e-4,
         on_workers=True, is_tuned=False),
    Task("resnet18", "a fine-tuning of ResNet-18 with SGD, with 11 million parameters",
         pretrained.PretrainedVision("microsoft/resnet-18", 16), SGD, 64, 0.01,
         on_workers=True, is_tuned=False),
)
# fmt: on
TASKS = {task.name: task for task in (*SMALL, *REAL)}
