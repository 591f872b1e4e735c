"""Loops of other libraries with a plan, which tests/product/test_integrations.py starts with torchrun.

Usage: library_loops.py LIBRARY SPEC FOLDER. Each trains a small language model for 6 iterations, resumes from a
checkpoint of the 3rd, and writes what it saw to FOLDER/rankR.json.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
from transformers import GPT2Config, GPT2LMHeadModel

import relaxc

ITERATIONS, SAVED, MICRO_BATCHES = 6, 3, 2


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


def with_transformers(spec: str, folder: str, lora: bool = False) -> dict[str, Any]:
    from transformers import TrainingArguments

    from relaxc.integrations.transformers import RelaxTrainer

    def trainer() -> Any:
        model = language_model()
        if lora:
            from peft import LoraConfig, get_peft_model

            model = get_peft_model(model, LoraConfig(target_modules=["c_attn"], fan_in_fan_out=True, r=2))
        options = TrainingArguments(
            folder, max_steps=ITERATIONS, save_steps=SAVED, per_device_train_batch_size=2, bf16=True,
            gradient_accumulation_steps=MICRO_BATCHES, learning_rate=0.01, use_cpu=True, ddp_backend="gloo",
            dataloader_pin_memory=False, report_to=[], disable_tqdm=True, eval_strategy="steps", eval_steps=2,
        )  # fmt: skip
        return RelaxTrainer(model, options, train_dataset=texts(64), eval_dataset=texts(4), plan=relaxc.compile(spec))

    first = trainer()
    before = first.evaluate()["eval_loss"]
    dtypes = dtypes_of(next(module for name, module in first.model.named_modules() if name.endswith("mlp")))
    first.train()
    facts = {
        "before": before,
        "after": first.evaluate()["eval_loss"],
        "dtypes": sorted(dtypes),
        **first.relaxed.stats(),
    }
    resumed = trainer()
    resumed.train(resume_from_checkpoint=f"{folder}/checkpoint-{SAVED}")
    resumed.save_model(f"{folder}/final")
    return facts | {"resumes": equal(copy_of(first.model), copy_of(resumed.model))}


def with_peft(spec: str, folder: str) -> dict[str, Any]:
    return with_transformers(spec, folder, lora=True)


def with_accelerate(spec: str, folder: str) -> dict[str, Any]:
    from accelerate import Accelerator

    from relaxc.integrations.accelerate import prepare

    accelerator = Accelerator(cpu=True, mixed_precision="bf16", gradient_accumulation_steps=MICRO_BATCHES)
    plain = language_model()
    dtypes = dtypes_of(plain.transformer.h[0].mlp)
    model, optimizer, relaxed = prepare(
        accelerator, plain, torch.optim.AdamW(plain.parameters(), lr=0.01), relaxc.compile(spec)
    )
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
    facts = {"before": before, "after": loss(), "dtypes": sorted(dtypes), **relaxed.stats()}
    weights = copy_of(plain)
    accelerator.load_state(f"{folder}/saved")
    train(SAVED)
    return facts | {"resumes": equal(weights, copy_of(plain))}


def with_lightning(spec: str, folder: str) -> dict[str, Any]:
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint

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
            accelerator="cpu", devices=2, strategy=RelaxStrategy(relaxc.compile(spec)), max_steps=ITERATIONS,
            accumulate_grad_batches=MICRO_BATCHES, precision="bf16-mixed", logger=False, enable_progress_bar=False,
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
    resumed = fit(f"{folder}/step={SAVED}.ckpt")
    return {
        "before": first.losses[0], "after": after, "dtypes": dtypes, **first.stats,
        "resumes": equal(first.own_weights, resumed.own_weights),
    }  # fmt: skip


if __name__ == "__main__":
    library, spec, folder = sys.argv[1:]
    loops = {
        "transformers": with_transformers, "peft": with_peft, "accelerate": with_accelerate,
        "lightning": with_lightning,
    }  # fmt: skip
    facts = loops[library](spec, folder)
    Path(folder, f"rank{dist.get_rank()}.json").write_text(json.dumps(facts))
