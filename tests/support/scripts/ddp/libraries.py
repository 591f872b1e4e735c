"""Scripts for Trainer, accelerate and Lightning that know nothing of relaxc. The variable LIBRARY selects one.

Each trains a small language model with bf16 and accumulation, and saves a checkpoint on the way. New objects then resume
from this checkpoint. Each rank writes the held-out losses of both runs to rankR.json.
"""

import json
import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
from transformers import GPT2Config, GPT2LMHeadModel

STEPS, SAVED, MICRO_BATCHES, ROWS = 30, 15, 2, 4
ON_GPU = "TEST_GPU" in os.environ  # tests/gpu/run.py sets it


def language_model():
    torch.manual_seed(0)
    tokens = {"vocab_size": 256, "bos_token_id": 0, "eos_token_id": 0}  # late_updates treats it as a vocabulary
    return GPT2LMHeadModel(
        GPT2Config(**tokens, n_positions=8, n_embd=16, n_layer=1, n_head=2, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0)
    )


def texts(count, seed=1):
    """Random sequences of a few tokens, so that there is something to learn."""
    tokens = torch.randint(8, (count, 8), generator=torch.Generator().manual_seed(seed))
    return [{"input_ids": row, "labels": row} for row in tokens]


TRAINING = texts(SAVED * MICRO_BATCHES * ROWS * 2)  # An epoch has SAVED steps, since Lightning resumes between epochs.


@torch.no_grad()
def held_out_loss(model):
    batch = next(iter(DataLoader(texts(64, seed=2), 64)))
    return float(model(**{name: rows.to(next(model.parameters()).device) for name, rows in batch.items()}).loss)


def with_transformers(resumes, model=None):
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        "checkpoints", max_steps=STEPS, save_steps=SAVED, per_device_train_batch_size=ROWS, learning_rate=0.01,
        gradient_accumulation_steps=MICRO_BATCHES, use_cpu=not ON_GPU, ddp_backend="nccl" if ON_GPU else "gloo",
        bf16=True, dataloader_pin_memory=False, disable_tqdm=True, eval_strategy="steps", eval_steps=SAVED,
        report_to=[],
    )  # fmt: skip
    trainer = Trainer(model or language_model(), arguments, train_dataset=TRAINING, eval_dataset=texts(4))
    trainer.train(resume_from_checkpoint=f"checkpoints/checkpoint-{SAVED}" if resumes else None)
    return held_out_loss(trainer.model)


def with_peft(resumes):
    from peft import LoraConfig, get_peft_model

    adapters = LoraConfig(target_modules=["c_attn", "c_proj"], fan_in_fan_out=True, r=2)
    return with_transformers(resumes, get_peft_model(language_model(), adapters))


def with_accelerate(resumes):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, mixed_precision="bf16", gradient_accumulation_steps=MICRO_BATCHES)
    plain = language_model()
    model, optimizer, loader = accelerator.prepare(
        plain, torch.optim.AdamW(plain.parameters(), lr=0.01), DataLoader(TRAINING, ROWS)
    )
    if resumes:
        accelerator.load_state("checkpoint")
    for epoch in range(resumes, STEPS // SAVED):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch).loss)
                optimizer.step()
                optimizer.zero_grad()
        if epoch == 0:
            accelerator.save_state("checkpoint")
    return held_out_loss(plain)


def with_lightning(resumes):
    import lightning

    checkpoint = f"file://{Path.cwd()}/first.ckpt"  # Lightning writes to any URL of fsspec.

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = language_model()

        def training_step(self, batch):
            return self.model(**batch).loss

        def validation_step(self, batch):
            self.model(**batch)

        def on_train_epoch_end(self):
            if self.current_epoch == 0:
                self.trainer.save_checkpoint(checkpoint)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.01)

    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, strategy="ddp", max_steps=STEPS, accumulate_grad_batches=MICRO_BATCHES,
        precision="bf16-mixed", enable_progress_bar=False, logger=False, enable_checkpointing=False,
        use_distributed_sampler=False, gradient_clip_val=1.0,
    )  # fmt: skip
    loader = DataLoader(TRAINING, ROWS, sampler=DistributedSampler(TRAINING, 2, trainer.global_rank, shuffle=False))
    trainer.fit(module := Module(), loader, DataLoader(texts(4), 4), ckpt_path=checkpoint if resumes else None)
    trainer.save_checkpoint(f"file://{Path.cwd()}/last.ckpt")
    return held_out_loss(module.model)


torch.set_num_threads(1)
train, losses = globals()[f"with_{os.environ['LIBRARY']}"], {"untrained": held_out_loss(language_model())}
for name in ("uninterrupted", "resumed"):
    losses[name] = train(resumes=name == "resumed")
    dist.barrier()  # Rank 0 has written the checkpoint.
Path(f"rank{dist.get_rank()}.json").write_text(json.dumps(losses))
