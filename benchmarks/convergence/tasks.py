"""The tasks: a problem with the settings of its training.

The test tasks were chosen before any plan had run on them. No spec may be tuned on them.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

import torch
from torch import nn

from benchmarks.convergence.optimizers import InTurns, Together
from benchmarks.convergence.problems import generated, images, pretrained, stress, text, uneven
from benchmarks.convergence.problems.problem import WORKERS, Problem
from relaxc.tools.simulate.optimizer import warm_up_and_cosine


@dataclass(frozen=True)
class Recipe:
    """How a model is trained, except for the learning rate and the steps.

    Attributes:
        optimizer: "adamw"; "sgd" with Nesterov's momentum; "muon" for the matrices of a GPT's blocks, with AdamW for
            the rest; or "two_adamw", which take turns. The last two run only in the interpreter.
        weight_decay: It applies to matrices only.
        warms_up: True for a warm-up of 10 % of the steps and a cosine decay, False for a linear decay from the start.
        clip: The largest norm of the gradients, or None.
    """

    optimizer: str = "adamw"
    betas: tuple[float, float] = (0.9, 0.999)
    weight_decay: float = 0.0
    warms_up: bool = True
    clip: float | None = 1.0

    def make_optimizer(self, parameters: Mapping[str, nn.Parameter]) -> torch.optim.Optimizer | Together | InTurns:
        if self.optimizer == "sgd":
            return torch.optim.SGD(self._groups(parameters), momentum=self.betas[0], nesterov=True)
        if self.optimizer == "muon":
            hidden = {name: p for name, p in parameters.items() if name.startswith("blocks.") and p.ndim == 2}
            # With this scale of its updates, Muon takes AdamW's learning rate.
            muon = torch.optim.Muon(hidden.values(), weight_decay=self.weight_decay, adjust_lr_fn="match_rms_adamw")
            return Together(muon, self._adamw({name: p for name, p in parameters.items() if name not in hidden}))
        if self.optimizer == "two_adamw":
            return InTurns(lambda: self._adamw(parameters))
        return self._adamw(parameters)

    def _adamw(self, parameters: Mapping[str, nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self._groups(parameters), betas=self.betas, fused=True)

    def _groups(self, parameters: Mapping[str, nn.Parameter]) -> list[dict[str, object]]:
        return [
            {"params": [p for p in parameters.values() if p.ndim > 1], "weight_decay": self.weight_decay},
            {"params": [p for p in parameters.values() if p.ndim < 2], "weight_decay": 0.0},
        ]

    def rate_factor(self, step: int, steps: int) -> float:
        return warm_up_and_cosine(step, steps) if self.warms_up else 1 - step / steps


PRETRAINING = Recipe(betas=(0.9, 0.95), weight_decay=0.1)
TRAINER = Recipe(warms_up=False)
"""The defaults of Hugging Face's Trainer."""
ADAMW = Recipe(weight_decay=0.01)
UNCLIPPED = Recipe(clip=None)
SGD = Recipe("sgd", weight_decay=5e-4, clip=None)
MUON = Recipe("muon", betas=(0.9, 0.95), weight_decay=0.1)
TIGHTLY_CLIPPED = Recipe(clip=0.1)
TWO_OPTIMIZERS = Recipe("two_adamw", clip=None)


@dataclass(frozen=True)
class Task:
    """A training. Its workers and the fields of its `repr` decide the result.

    Attributes:
        rate: The highest learning rate.
        on_workers: Whether real workers train. Otherwise the interpreter does.
        workers: The number of workers. Each one draws a whole batch of the problem.
        is_tuned: Whether `rate` is DDP's best one, in steps of a factor of 2.
        is_non_iid: Whether each worker's data has a different distribution.
        is_long: Whether the task has ten times the steps of a small task.
    """

    name: str = field(repr=False)
    description: str = field(repr=False)
    problem: Problem
    recipe: Recipe
    steps: int
    rate: float
    on_workers: bool = False
    workers: int = field(default=WORKERS, repr=False)
    is_test: bool = field(default=False, repr=False)
    is_tuned: bool = field(default=True, repr=False)
    is_non_iid: bool = field(default=False, repr=False)
    is_long: bool = field(default=False, repr=False)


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
         text.FineTuning(4, ("prose", "etymologies", "capitals", "reversed")), TRAINER, 120, 0.008, is_non_iid=True),
    Task("flow_small", "flow matching with a small batch",
         images.Flow(16), ADAMW, 320, 0.008),
    Task("flow_large", "the same with 16 times the batch",
         images.Flow(256), ADAMW, 160, 0.016),
    Task("clicks", "a recommender with sparse embeddings",
         generated.Clicks(128), UNCLIPPED, 240, 0.016),
    Task("policy", "policy gradient, which samples from the model",
         generated.PolicyGradient(32), ADAMW, 240, 0.008),
    Task("muon", "a GPT of characters with Muon",
         text.Characters(4), MUON, 120, 0.032),
    Task("bf16_gradients", "`fine_tuning` with weights and gradients in bf16",
         text.FineTuningInBf16(4), TRAINER, 120, 0.008, on_workers=True),
    Task("masked", "a transformer that restores masked rows of images",
         images.MaskedImages(8), ADAMW, 200, 0.008, is_test=True),
    Task("batch_norm", "a residual network with BatchNorm and SGD",
         images.ResidualNetwork(16), SGD, 200, 0.025, is_test=True),
    Task("recurrent", "an LSTM of characters",
         text.Recurrent(4, width=64), ADAMW, 240, 0.064, is_test=True),
    Task("contrastive", "two towers with negatives from the batch",
         images.Contrastive(64), PRETRAINING, 240, 0.008, is_test=True),
    Task("image_sites", "a classifier whose workers mostly see their own classes",
         images.ClassesBySite(32), UNCLIPPED, 240, 0.016, is_test=True, is_non_iid=True),
    Task("vocabulary", "a GPT of 4,096 words with an untied output layer",
         text.LargeVocabulary(4, width=32), PRETRAINING, 240, 0.032, on_workers=True, is_test=True),
)
REAL = (
    Task("distilgpt2", "a fine-tuning of distilgpt2, with 82 million parameters",
         pretrained.PretrainedLanguage("distilbert/distilgpt2", 2, 64), TRAINER, 48, 2e-4,
         on_workers=True, is_tuned=False),
    Task("smollm2", "a fine-tuning of SmolLM2, which has Llama's layout and 135 million parameters",
         pretrained.PretrainedLanguage("HuggingFaceTB/SmolLM2-135M", 1, 64), TRAINER, 24, 2e-4,
         on_workers=True, is_test=True, is_tuned=False),
    Task("resnet18", "a fine-tuning of ResNet-18 with SGD, with 11 million parameters",
         pretrained.PretrainedVision("microsoft/resnet-18", 16), SGD, 64, 0.01,
         on_workers=True, is_tuned=False),
    Task("bert_tiny", "masked language modelling with BERT-Tiny, which has 4.4 million parameters",
         pretrained.PretrainedMaskedLanguage("google/bert_uncased_L-2_H-128_A-2", 2, 64), TRAINER, 320, 5e-4,
         on_workers=True, is_test=True),
)
WIDE = Task("wide", "the pretraining of a GPT of width 512, with 6.8 million parameters",
            text.Words(4, width=512), PRETRAINING, 200, 0.001, on_workers=True, is_test=True, is_tuned=False)
UNEVEN = (
    Task("weighted_ratings", "a matrix factorization whose embedding has rows with loss weights from 1 to 1,000",
         uneven.WeightedRatings(256), UNCLIPPED, 240, 0.128),
    Task("minor_loss", "an autoencoder whose output layer also classifies, with a small weight in the loss",
         uneven.MinorLoss(128), UNCLIPPED, 240, 0.016),
    Task("surrogate", "a regression of 48 smooth targets of equal size, without noise",
         uneven.Surrogate(64), UNCLIPPED, 240, 0.032),
)
"""The stress tests that resemble everyday trainings."""
STRESS_TESTS = (
    Task("raw_inputs", "a regression in which 1 input in 32 is 100 times as large",
         stress.RawInputs(64, transposed=False), UNCLIPPED, 320, 0.0005, is_tuned=False),
    Task("raw_inputs_transposed", "the same with a weight of the shape (inputs, outputs)",
         stress.RawInputs(64, transposed=True), UNCLIPPED, 320, 0.0005, is_tuned=False),
    Task("raw_targets", "a regression in which 1 target in 16 is 1,000 times as large",
         stress.RawTargets(64, transposed=False), UNCLIPPED, 320, 0.008, is_tuned=False),
    Task("raw_targets_transposed", "the same with a weight of the shape (inputs, outputs)",
         stress.RawTargets(64, transposed=True), UNCLIPPED, 320, 0.008, is_tuned=False),
    Task("half_raw_targets", "a regression in which every second target is 100 times as large",
         stress.HalfRawTargets(64), UNCLIPPED, 320, 0.008, is_tuned=False),
    Task("half_dense_targets", "the same, but each target depends on all inputs",
         stress.HalfDenseTargets(64, transposed=False), UNCLIPPED, 240, 0.002, is_tuned=False),
    Task("half_dense_targets_transposed", "the same with a weight of the shape (inputs, outputs)",
         stress.HalfDenseTargets(64, transposed=True), UNCLIPPED, 240, 0.002, is_tuned=False),
    Task("half_dense_experts", "the same with a stack of 4 experts, of the shape (experts, outputs, inputs)",
         stress.HalfDenseTargets(64, transposed=False, experts=4), UNCLIPPED, 240, 0.002, is_tuned=False),
    Task("half_noisy_experts", "a stack of 8 experts, of which every second one has targets 100 times as large",
         stress.HalfNoisyExperts(64), UNCLIPPED, 240, 0.002, is_tuned=False),
    Task("spikes", "a regression with clipping, in which 1 batch in 40 has 100,000 times the gradient",
         stress.Spikes(32), TIGHTLY_CLIPPED, 240, 0.002, is_tuned=False),
    Task("two_losses", "two losses of different sizes on one trunk, each with its own Adam",
         stress.TwoLosses(32), TWO_OPTIMIZERS, 400, 0.002, is_tuned=False),
    *UNEVEN,
)
"""These tasks are made to show a codec's faults. They are judged by their loss, and count in no spec's efficiency."""
# fmt: on
ORDINARY = (*SMALL, WIDE, *REAL)
_BY_NAME = {task.name: task for task in SMALL}


def _longer(name: str, rate: float, **changes: Problem) -> Task:
    """Return a small task with ten times its steps, and with DDP's best rate for this length."""
    task = _BY_NAME[name]
    description = f"`{name}` with ten times the steps"
    longer = replace(task, name=f"{name}_long", description=description, steps=10 * task.steps, is_long=True)
    return replace(longer, rate=rate, **changes)


def _with_workers(workers: int, **rates: float) -> tuple[Task, ...]:
    """Return the named small tasks with another number of workers, each with DDP's best rate for this number."""
    return tuple(
        replace(
            _BY_NAME[name],
            name=f"{name}_{workers}",
            description=f"`{name}` with {workers} workers",
            workers=workers,
            rate=rate,
        )
        for name, rate in rates.items()
    )


LONG = (
    _longer("pretraining", 0.008, problem=text.MoreWords(4)),
    _longer("flow_small", 0.004),
    _longer("contrastive", 0.008),
    _longer("vocabulary", 0.016),
)
MUON_LONG = _longer("muon", 0.016)
"""It counts in no spec's efficiency, since automatic mode goes no lower than `four_bits` with Muon."""
FEW_WORKERS = _with_workers(2, pretraining=0.008, flow_small=0.008, contrastive=0.008, vocabulary=0.032)
MANY_WORKERS = _with_workers(16, pretraining=0.016, flow_small=0.016, contrastive=0.016, vocabulary=0.032)
WITH_EFFICIENCY = (*ORDINARY, *LONG, *FEW_WORKERS, *MANY_WORKERS)
TASKS = {task.name: task for task in (*WITH_EFFICIENCY, MUON_LONG, *STRESS_TESTS)}
