"""Trains a small GPT on the source of Python's standard library, with DistributedDataParallel.

Start it with `torchrun --master-port 29500 --nproc-per-node 2 train.py`.
"""

import argparse
import sysconfig
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

VOCABULARY = 128
CONTEXT = 32
WIDTH = 128
HEADS = 4
LAYERS = 2
GLOBAL_BATCH = 256
HELD_OUT_BATCH = 64
LEARNING_RATE = 3e-3
WARM_UP_STEPS = 20
EVALUATE_EVERY = 20


class GPT(nn.Module):
    """Predicts the next character at each position."""

    def __init__(self) -> None:
        super().__init__()
        self.characters = nn.Embedding(VOCABULARY, WIDTH)
        self.positions = nn.Embedding(CONTEXT, WIDTH)
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, HEADS, 4 * WIDTH, dropout=0.0, batch_first=True, norm_first=True)
            for _ in range(LAYERS)
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY))

    def forward(self, text: Tensor) -> Tensor:
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)
        x = self.characters(text) + self.positions.weight
        for layer in self.layers:
            x = layer(x, mask, is_causal=True)
        logits: Tensor = self.head(x)
        return logits


def read_sequences(files: list[Path]) -> Tensor:
    """Cut the files into rows of CONTEXT + 1 characters."""
    text = bytearray(b"".join(file.read_bytes() for file in files))
    return torch.frombuffer(text, dtype=torch.uint8).clamp(max=VOCABULARY - 1).unfold(0, CONTEXT + 1, CONTEXT)


def draw(sequences: Tensor, count: int) -> Tensor:
    return sequences[torch.randint(len(sequences), (count,))].long()


def loss_of(model: nn.Module, batch: Tensor) -> Tensor:
    return nn.functional.cross_entropy(model(batch[:, :-1]).flatten(0, 1), batch[:, 1:].flatten())


def train(steps: int) -> None:
    torch.manual_seed(0)  # All ranks draw the same global batch, and each rank takes its part.
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    held_out = draw(read_sequences(files[::10]), HELD_OUT_BATCH)
    training = read_sequences([file for index, file in enumerate(files) if index % 10])
    if dist.get_rank() == 0:
        print(f"The global batch has {GLOBAL_BATCH} sequences of {CONTEXT} characters.", flush=True)

    gpt = GPT()
    optimizer = torch.optim.AdamW(gpt.parameters(), lr=LEARNING_RATE, betas=(0.9, 0.95), fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min((step + 1) / WARM_UP_STEPS, 1 - step / steps)
    )

    start = time.perf_counter()  # The clock starts after the optimizer's constructor, which imports much of torch.
    model = DistributedDataParallel(gpt)
    for step in range(1, steps + 1):
        batch = draw(training, GLOBAL_BATCH)[dist.get_rank() :: dist.get_world_size()]
        loss_of(model, batch).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        if dist.get_rank() == 0:
            line = f"step {step:4}  {time.perf_counter() - start:7.3f} s"
            if step % EVALUATE_EVERY == 0 or step == steps:
                with torch.no_grad():
                    line += f"  held-out loss {loss_of(gpt, held_out):.3f}"
            print(line, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=60)
    steps = parser.parse_args().steps
    dist.init_process_group("gloo")
    train(steps)  # PyTorch may hang if DDP outlives its Gloo group, so the model is local to train().
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
