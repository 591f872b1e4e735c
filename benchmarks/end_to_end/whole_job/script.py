"""A training script that knows nothing of relaxc: script.py LOOP MODEL FOLDER LAST_STEP

It resumes from the checkpoint in FOLDER if there is one, trains until LAST_STEP, and saves. A step sleeps instead of
computing. Each rank writes the clock's time after its imports and at its end into FOLDER.
"""

import json
import os
import sys
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

SAMPLES = range(100_000)


class Perceptron(nn.Module):
    """2.1 million parameters in eight equal layers."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(*(layer for _ in range(8) for layer in (nn.Linear(512, 512), nn.Tanh())))

    def forward(self, tokens: torch.Tensor) -> dict[str, torch.Tensor]:
        time.sleep(0.2)
        x = torch.randn(len(tokens), 512)
        return {"loss": (self.layers(x) - x).square().mean()}


class Transformer(nn.Module):
    """1.7 million parameters, of which an embedding with a tied output layer has 23 %."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(2048, 192)
        self.blocks = nn.Sequential(*(nn.TransformerEncoderLayer(192, 4, 768, dropout=0.0) for _ in range(3)))

    def forward(self, tokens: torch.Tensor) -> dict[str, torch.Tensor]:
        time.sleep(0.25)
        tokens = tokens * 7919 % 2048
        logits = self.blocks(self.embedding(tokens)) @ self.embedding.weight.T
        return {"loss": nn.functional.cross_entropy(logits / 192, tokens.roll(-1))}


class ConvNet(nn.Module):
    """1.6 million parameters in convolutions of growing width, with batch normalization."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential()
        for inputs, outputs in pairwise((3, 64, 128, 256, 512)):
            self.layers.extend([nn.Conv2d(inputs, outputs, 3, 2, 1, bias=False), nn.BatchNorm2d(outputs), nn.ReLU()])
        self.head = nn.Linear(512, 100)

    def forward(self, tokens: torch.Tensor) -> dict[str, torch.Tensor]:
        time.sleep(0.25)
        features = self.layers(torch.randn(len(tokens), 3, 16, 16)).mean((2, 3))
        return {"loss": nn.functional.cross_entropy(self.head(features), tokens % 100)}


def plain(module: nn.Module, folder: Path, last_step: int) -> None:
    """Each rank saves and loads its own checkpoint."""
    dist.init_process_group("gloo")
    model, file = nn.parallel.DistributedDataParallel(module), folder / f"{dist.get_rank()}.pt"
    optimizer, first_step = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True), 0
    if file.exists():
        weights, state, first_step = torch.load(file)
        module.load_state_dict(weights)
        optimizer.load_state_dict(state)
    for _ in range(first_step, last_step):
        model(torch.randint(len(SAMPLES), (8,)))["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.save([module.state_dict(), optimizer.state_dict(), last_step], file)


def with_trainer(module: nn.Module, folder: Path, last_step: int) -> None:
    arguments = transformers.TrainingArguments(
        str(folder), max_steps=last_step, save_steps=last_step, learning_rate=1e-4, lr_scheduler_type="constant",
        average_tokens_across_devices=False, use_cpu=True, ddp_backend="gloo", disable_tqdm=True,
    )  # fmt: skip
    trainer = transformers.Trainer(
        module, arguments, data_collator=lambda rows: {"tokens": torch.tensor(rows)}, train_dataset=SAMPLES
    )
    trainer.train(resume_from_checkpoint=any(folder.glob("checkpoint-*")))


def with_lightning(module: nn.Module, folder: Path, last_step: int) -> None:
    class Task(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = module

        def training_step(self, tokens: torch.Tensor) -> Any:
            return self.model(tokens)

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(self.parameters(), lr=1e-4, fused=True)

    trainer = lightning.Trainer(
        accelerator="cpu", strategy="ddp", devices=1, num_nodes=int(os.environ["WORLD_SIZE"]), max_steps=last_step,
        logger=False, enable_progress_bar=False, enable_model_summary=False, enable_checkpointing=False,
    )  # fmt: skip
    file = folder / "last.ckpt"
    trainer.fit(Task(), torch.utils.data.DataLoader(SAMPLES, batch_size=8), ckpt_path=file if file.exists() else None)
    trainer.save_checkpoint(file)


LOOPS = {"plain loop": plain, "Trainer": with_trainer, "Lightning": with_lightning}
MODELS = {"perceptron": Perceptron, "transformer": Transformer, "convolutional": ConvNet}

if __name__ == "__main__":
    loop, name, results, steps = sys.argv[1:]
    if loop == "Trainer":
        import transformers.trainer
    elif loop == "Lightning":
        import lightning
    import torch._dynamo  # torch's first optimizer would import it.

    start = time.time()
    torch.manual_seed(0)
    initial = MODELS[name]()
    torch.manual_seed(1 + int(os.environ["RANK"]))
    LOOPS[loop](initial, Path(results), int(steps))
    Path(results, f"times{os.environ['RANK']}.json").write_text(json.dumps([start, time.time()]))
