"""Loops of other libraries with a plan, which tests/product/test_integrations.py starts with torchrun.

Usage: library_loops.py LIBRARY FOLDER NAME=SPEC... With each spec, the loop trains a small language model for 6
iterations and resumes from a checkpoint of the 3rd. Then it tries the library's own features. The results are written to
FOLDER/rankR.json.
"""

from __future__ import annotations

import doctest
import json
import os
import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from log_lines import warned
from torch.utils.data import DataLoader, DistributedSampler
from transformers import GPT2Config, GPT2LMHeadModel

from relaxc.errors import RelaxError

ITERATIONS, SAVED, MICRO_BATCHES = 6, 3, 2
ON_GPU = "TEST_GPU" in os.environ  # tests/gpu/run.py sets it
LOCAL = "relax with local_sgd { period = 4 }"
DILOCO = "relax with diloco { period = 2, momentum = 0.5 }"


def language_model() -> Any:
    torch.manual_seed(0)
    tokens = {"vocab_size": 32, "bos_token_id": 0, "eos_token_id": 0}
    return GPT2LMHeadModel(
        GPT2Config(**tokens, n_positions=8, n_embd=16, n_layer=1, n_head=2, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0)
    )


def texts(count: int) -> list[dict[str, torch.Tensor]]:
    """Random sequences of a quarter of the vocabulary, so that there is something to learn."""
    tokens = torch.randint(8, (count, 8), generator=torch.Generator().manual_seed(1))
    return [{"input_ids": row, "labels": row} for row in tokens]


def dtypes_of(layer: torch.nn.Module) -> set[str]:
    """The types of the results of `layer`, from now on."""
    seen: set[str] = set()
    layer.register_forward_hook(lambda _module, _inputs, result: seen.add(str(result.dtype)))
    return seen


def copy_of(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    return {name: tensor.clone() for name, tensor in model.state_dict().items()}


def equal(a: dict[str, torch.Tensor], b: dict[str, torch.Tensor]) -> bool:
    return a.keys() == b.keys() and all(torch.equal(a[name], b[name]) for name in a)


def same_everywhere(model: torch.nn.Module) -> bool:
    own = torch.cat([p.detach().flatten() for p in model.parameters()])
    others = [torch.empty_like(own) for _ in range(dist.get_world_size())]
    dist.all_gather(others, own)
    return all(torch.equal(own, other) for other in others)


def code_of(call: Callable[[], Any]) -> str | None:
    try:
        call()
    except RelaxError as error:
        return error.code
    return None


def failures_of_example(public: Any) -> str:
    """Run the example in the docstring of `public`, and return the report of its failures."""
    model, report = language_model(), list[str]()
    names = {**vars(sys.modules[public.__module__]), "model": model, "optimizer": torch.optim.AdamW(model.parameters())}
    test = doctest.DocTestParser().get_doctest(public.__doc__, names, public.__name__, None, None)
    assert test.examples
    doctest.DocTestRunner(verbose=False).run(test, out=report.append)
    return "".join(report)


def training_arguments(folder: str, **changes: Any) -> Any:
    from transformers import TrainingArguments

    options = {
        "max_steps": ITERATIONS, "save_steps": SAVED, "per_device_train_batch_size": 2, "learning_rate": 0.01,
        "gradient_accumulation_steps": MICRO_BATCHES, "use_cpu": not ON_GPU, "report_to": [],
        "ddp_backend": "nccl" if ON_GPU else "gloo",
        "dataloader_pin_memory": False, "disable_tqdm": True, "eval_strategy": "steps", "eval_steps": SAVED,
        "logging_steps": SAVED,
    }  # fmt: skip
    return TrainingArguments(folder, **options | changes)


def with_transformers(spec: str, folder: str, lora: bool = False) -> dict[str, Any]:
    from relaxc.integrations.transformers import RelaxTrainer

    def trainer() -> Any:
        model = language_model()
        if lora:
            from peft import LoraConfig, get_peft_model

            model = get_peft_model(model, LoraConfig(target_modules=["c_attn"], fan_in_fan_out=True, r=2))
        options = training_arguments(folder, bf16=True)
        return RelaxTrainer(model, options, train_dataset=texts(64), eval_dataset=texts(4), plan=spec)

    first = trainer()
    before = first.evaluate()["eval_loss"]
    dtypes = dtypes_of(next(module for name, module in first.model.named_modules() if name.endswith("mlp")))
    first.train()
    facts = {
        "before": before,
        "after": first.evaluate()["eval_loss"],
        "dtypes": sorted(dtypes),
        "logged": sorted({key for record in first.state.log_history for key in record}),
        "same_at_end": same_everywhere(first.model),
        **first.relaxed.stats(),
    }
    resumed = trainer()
    resumed.train(resume_from_checkpoint=f"{folder}/checkpoint-{SAVED}")
    resumed.save_model(f"{folder}/final")
    return facts | {"resumes": equal(copy_of(first.model), copy_of(resumed.model))}


def with_peft(spec: str, folder: str) -> dict[str, Any]:
    return with_transformers(spec, folder, lora=True)


class ScheduleFree(torch.optim.SGD):
    """Has other weights for evaluation than for training, as the optimizers of the package schedulefree have."""

    is_training = True

    def train(self) -> None:
        self._switch(True, 0.5)

    def eval(self) -> None:
        self._switch(False, 2.0)

    @torch.no_grad()
    def _switch(self, is_training: bool, factor: float) -> None:
        for parameter in self.param_groups[0]["params"] if is_training != self.is_training else ():
            parameter.mul_(factor)
        self.is_training = is_training


def features_of_transformers(folder: str) -> dict[str, Any]:
    from relaxc.integrations.transformers import RelaxTrainer

    class WithOwnOptimizer(RelaxTrainer):
        def create_optimizer(self, *_: Any) -> torch.optim.Optimizer:
            self.optimizer = ScheduleFree(self.model.parameters(), lr=0.1)
            return self.optimizer

    def train(model: torch.nn.Module, spec: str, **changes: Any) -> Any:
        options = training_arguments(folder, save_strategy="no", **changes)
        trainer = WithOwnOptimizer(model, options, train_dataset=texts(64), eval_dataset=texts(4), plan=spec)
        trainer.train()
        return trainer

    evaluated, plain = (
        train(language_model(), LOCAL, eval_steps=1),
        train(language_model(), LOCAL, eval_strategy="no"),
    )
    facts = {"evaluation_changes_nothing": equal(copy_of(evaluated.model), copy_of(plain.model))}
    second = train(plain.model, "quickstart", eval_strategy="no")
    second.train()
    return facts | {
        "second_stage": second.relaxed.stats()["exchanges"] == ITERATIONS and same_everywhere(second.model),
        "counts_tokens_in_each_step": [t.args.average_tokens_across_devices for t in (plain, second)],
        "membership": code_of(lambda: RelaxTrainer(plain.model, plain.args, plan="quickstart", membership=object())),
        "example": failures_of_example(RelaxTrainer),
    }


def with_accelerate(spec: str, folder: str) -> dict[str, Any]:
    from accelerate import Accelerator

    from relaxc.integrations.accelerate import prepare

    accelerator = Accelerator(cpu=True, mixed_precision="bf16", gradient_accumulation_steps=MICRO_BATCHES)
    plain = language_model()
    dtypes = dtypes_of(plain.transformer.h[0].mlp)
    model, optimizer, relaxed = prepare(accelerator, plain, torch.optim.AdamW(plain.parameters(), lr=0.01), spec)
    logged: set[str] = set()
    accelerator.trackers = [SimpleNamespace(name="test", log=lambda values, step: logged.update(values))]
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer.optimizer, 2)
    loader, scheduler = accelerator.prepare(DataLoader(texts(64), batch_size=2), scheduler)
    batches = list(loader)

    def train(start: int) -> None:
        for number in range(start * MICRO_BATCHES, ITERATIONS * MICRO_BATCHES):
            if number == SAVED * MICRO_BATCHES and start == 0:
                accelerator.save_state(f"{folder}/saved")
            with accelerator.accumulate(model):
                accelerator.backward(model(**batches[number]).loss)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()

    def loss() -> float:
        with relaxed.consensus(), torch.no_grad():
            return float(model(**next(iter(DataLoader(texts(4), 4)))).loss)

    before = loss()
    train(0)
    accelerator.log({"loss": 0.0})
    facts = {"before": before, "after": loss(), "dtypes": sorted(dtypes), "logged": sorted(logged), **relaxed.stats()}
    weights = copy_of(plain)
    accelerator.load_state(f"{folder}/saved")
    train(SAVED)
    relaxed.detach()
    return facts | {"resumes": equal(weights, copy_of(plain))}


def features_of_accelerate(folder: str) -> dict[str, Any]:
    from accelerate import Accelerator
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    from relaxc.integrations.accelerate import prepare
    from relaxc.training.loop.pace import Pace

    def prepared(spec: str | None, model: torch.nn.Module | None = None) -> Accelerator:
        accelerator, model = Accelerator(cpu=True, mixed_precision="bf16"), model or torch.nn.Linear(4, 4)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        accelerator.prepare(model, optimizer) if spec is None else prepare(accelerator, model, optimizer, spec)
        return accelerator

    def resumed(saving_spec: str | None, loading_spec: str | None, alone: bool) -> str | list[str]:
        saving, path = prepared(saving_spec), f"{folder}/{next(numbers)}"
        if saving.is_main_process or not alone:
            saving.save_state(path)
        saving.wait_for_everyone()
        with warned() as texts:
            code = code_of(lambda: prepared(loading_spec).load_state(path))
        return code or ["starts anew" if "starts anew" in text else text for text in texts]

    def paced() -> list[int]:
        """Rank 1 skips all iterations but the first. Return the position of the scheduler, and the steps of Adam."""
        accelerator, model = Accelerator(cpu=True, mixed_precision="bf16"), torch.nn.Linear(4, 4)
        adam = torch.optim.Adam(model.parameters())
        plain = torch.optim.lr_scheduler.LinearLR(adam)
        model, optimizer, relaxed = prepare(accelerator, model, adam, DILOCO)
        scheduler = accelerator.prepare(plain)
        with patch.object(Pace, "should_compute", lambda _pace: accelerator.is_main_process):
            for _ in relaxed.paced(4, scheduler):
                accelerator.backward(model(torch.ones(4)).sum())
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
        relaxed.detach()
        return [plain.last_epoch, int(next(iter(adam.state.values()))["step"])]

    numbers = iter(range(9))
    return {
        "paced": paced(),
        "saved_alone": resumed("quickstart", "quickstart", alone=True),
        "own_weights_saved_alone": resumed(DILOCO, DILOCO, alone=True),
        "from_ddp": resumed(None, "quickstart", alone=False),
        "to_ddp": resumed("quickstart", None, alone=False),
        "sharded": code_of(
            lambda: prepared("quickstart", fully_shard(torch.nn.Linear(4, 4), mesh=init_device_mesh("cpu", (2,))))
        ),
        "example": failures_of_example(prepare),
    }


def with_lightning(spec: str, folder: str) -> dict[str, Any]:
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.loggers import CSVLogger

    from relaxc.integrations.lightning import RelaxStrategy

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = language_model()
            self.dtypes = dtypes_of(self.model.transformer.h[0].mlp)
            self.losses: list[float] = []

        def training_step(self, batch: dict[str, torch.Tensor]) -> torch.Tensor:
            return self.model(**batch).loss

        def validation_step(self, batch: dict[str, torch.Tensor]) -> None:
            self.losses.append(float(self.model(**batch).loss))

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(self.parameters(), lr=0.01)

        def on_train_end(self) -> None:
            self.stats, self.own_weights = self.trainer.strategy.relaxed.stats(), copy_of(self)

    def fit(checkpoint: str | None = None) -> Module:
        trainer = lightning.Trainer(
            accelerator="cpu", devices=2, strategy=RelaxStrategy(spec), max_steps=ITERATIONS,
            accumulate_grad_batches=MICRO_BATCHES, precision="bf16-mixed", enable_progress_bar=False,
            logger=CSVLogger(folder), log_every_n_steps=2, limit_val_batches=1,
            callbacks=[ModelCheckpoint(folder, "{step}", save_top_k=-1)], use_distributed_sampler=False,
        )  # fmt: skip
        data = texts(SAVED * MICRO_BATCHES * 2 * 2)  # an epoch has SAVED iterations: Lightning resumes between epochs
        sampler = DistributedSampler(data, 2, trainer.global_rank, shuffle=False)
        module = Module()
        trainer.fit(module, DataLoader(data, 2, sampler=sampler), DataLoader(texts(4), 4), ckpt_path=checkpoint)
        return module

    first = fit()
    dtypes = sorted(first.dtypes)
    with torch.no_grad():
        after = float(first.model(**next(iter(DataLoader(texts(4), 4)))).loss)
    logged = []
    if dist.get_rank() == 0:
        logged = Path(folder, "lightning_logs/version_0/metrics.csv").read_text().splitlines()[0].split(",")
        Path(folder, "link.ckpt").symlink_to(f"step={SAVED}.ckpt")  # as `save_last="link"` does
    dist.barrier()
    resumed = fit(f"{folder}/link.ckpt")
    return {
        "before": first.losses[0], "after": after, "dtypes": dtypes, **first.stats, "logged": logged,
        "same_at_end": same_everywhere(first),
        "resumes": equal(first.own_weights, resumed.own_weights),
    }  # fmt: skip


def features_of_lightning(folder: str) -> dict[str, Any]:
    import lightning
    from lightning.pytorch.callbacks import LearningRateFinder

    from relaxc.integrations.lightning import RelaxStrategy

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layer = torch.nn.Linear(4, 1)

        def training_step(self, x: torch.Tensor) -> torch.Tensor:
            return (self.layer(x) - x[:, :1]).square().mean()

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(self.parameters(), lr=0.01)

    def with_finder(spec: str) -> bool:
        module, strategy = Module(), RelaxStrategy(spec, check_every=0)
        lightning.Trainer(
            accelerator="cpu", devices=2, strategy=strategy, max_steps=ITERATIONS, logger=False, default_root_dir=folder,
            callbacks=[LearningRateFinder(num_training_steps=5, update_attr=False)], enable_progress_bar=False,
        ).fit(module, DataLoader(torch.randn(64, 4), 4))  # fmt: skip
        assert strategy.relaxed is not None
        return strategy.relaxed.stats()["steps"] == ITERATIONS and same_everywhere(module)

    return {
        "finder": [with_finder("quickstart"), with_finder(DILOCO)],
        "membership": code_of(lambda: RelaxStrategy("quickstart", membership=object())),
        "example": failures_of_example(RelaxStrategy),
    }


if __name__ == "__main__":
    library, folder, *specs = sys.argv[1:]
    os.chdir(folder)
    results = {}
    for name, spec in (text.split("=", 1) for text in specs):
        with warned() as texts_of_warnings:
            results[name] = globals()[f"with_{library}"](spec, f"{folder}/{name}")
        results[name]["warnings"] = [text for text in texts_of_warnings if "RX0334" not in text]
    if not ON_GPU and (features := globals().get(f"features_of_{library}")):
        results["features"] = features(f"{folder}/features")
    Path(folder, f"rank{dist.get_rank()}.json").write_text(json.dumps(results))
