"""Trains under Lightning or Trainer on two hosts with their own folders, with the recipe in the guide to checkpoints.

The variable LIBRARY selects the library, and RECIPE has the code of the recipe. Without it, only rank 0 saves. Each rank
trains, resumes in the middle, and writes its results to rankR.pt.
"""

import os
from pathlib import Path

import torch
import torch.distributed as dist

STEPS, SAVED, ROWS = 12, 6, 2
rank, per_host = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]) // 2
host, results = rank // per_host, Path.cwd()
os.environ.update(RELAXC_HOST=str(host), GROUP_RANK=str(host), LOCAL_RANK=str(rank % per_host))
os.environ.update(LOCAL_WORLD_SIZE=str(per_host))
tokens = torch.randint(64, (SAVED * ROWS * 2 * per_host, 8), generator=torch.Generator().manual_seed(0))


def after_recipe(**names):
    exec(os.environ.get("RECIPE", ""), names)
    return names


def written_bytes():
    return int(Path("/proc/self/io").read_text().split("wchar:")[1].split()[0])


def watch(model, marks):
    """Note the written bytes now, and in each forward pass."""
    marks.append(written_bytes())
    model.register_forward_hook(lambda *_: marks.append(written_bytes()))
    return model


def with_lightning(resumes, marks):
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = watch(torch.nn.Sequential(torch.nn.Linear(8, 2**15), torch.nn.Linear(2**15, 8)), marks)

        def training_step(self, batch):
            return (self.model(batch / 64) - 1).square().mean()

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=1e-4)

    def fit(epochs, folder, checkpoint=None):
        callback = ModelCheckpoint()
        callback.dirpath = folder  # The constructor would make it absolute, and so the same folder for both hosts.
        trainer = lightning.Trainer(
            accelerator="cpu", devices=per_host, num_nodes=2, max_epochs=epochs, enable_progress_bar=False, logger=False,
            strategy=after_recipe(checkpoint=checkpoint).get("strategy", "ddp"), callbacks=[callback],
            enable_model_summary=False, use_distributed_sampler=False,
        )  # fmt: skip
        torch.manual_seed(0)
        loader = torch.utils.data.DataLoader(tokens[rank :: 2 * per_host], ROWS)
        trainer.fit(module := Module(), loader, ckpt_path=checkpoint)
        return module

    if not resumes:
        fit(1, "saved")
        return fit(2, "whole")
    return fit(2, "saved", next(Path("saved").glob("*.ckpt"), None))


def with_transformers(resumes, marks):
    from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

    torch.manual_seed(0)
    sizes = {"vocab_size": 64, "n_positions": 8, "n_embd": 256, "n_layer": 1, "n_head": 2}
    model = GPT2LMHeadModel(GPT2Config(**sizes, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0))
    arguments = TrainingArguments(
        "saved", max_steps=STEPS, save_steps=SAVED, per_device_train_batch_size=ROWS, use_cpu=True, ddp_backend="gloo",
        dataloader_pin_memory=False, disable_tqdm=True, report_to=[], save_on_each_node=True,
    )  # fmt: skip
    rows = [{"input_ids": row, "labels": row} for row in tokens]
    trainer = Trainer(watch(model, marks), arguments, train_dataset=rows)
    after_recipe(trainer=trainer, checkpoint=(checkpoint := f"saved/checkpoint-{SAVED}" if resumes else None))
    trainer.train(resume_from_checkpoint=checkpoint)
    return model


torch.set_num_threads(1)
Path(f"host{host}").mkdir(exist_ok=True)
os.chdir(f"host{host}")
train, result = globals()[f"with_{os.environ['LIBRARY']}"], {}
for name in ("uninterrupted", "resumed"):
    marks = []
    result[name] = torch.nn.utils.parameters_to_vector(train(name == "resumed", marks).parameters()).detach()
    dist.barrier()
torch.save(result | {"bytes": marks[2] - marks[0], "steps": len(marks) - 1}, results / f"rank{rank}.pt")
