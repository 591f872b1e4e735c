"""Fine-tunes a pretrained language model on a text file with the Trainer of transformers.

This is an ordinary DDP script, which doesn't import relaxc. The first command trains for a few steps with DDP, and the
second one with gradients that are quantized to 4 bits. Any long text file can replace ARCHITECTURE.md:

$ torchrun --master-port 29500 --nproc-per-node 2 examples/fine_tune.py \\
      distilbert/distilgpt2 ARCHITECTURE.md --steps 4 --held-out 4
$ relaxc run --spec four_bits -- torchrun --master-port 29500 --nproc-per-node 2 examples/fine_tune.py \\
      distilbert/distilgpt2 ARCHITECTURE.md --steps 4 --held-out 4
"""

import argparse
import math
import os
import resource
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from accelerate import DDPCommunicationHookType, DistributedDataParallelKwargs
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    Trainer,
    TrainerCallback,
    TrainerControl,
    TrainerState,
    TrainingArguments,
    default_data_collator,
)

HOOKS = {"fp16": DDPCommunicationHookType.FP16, "powersgd": DDPCommunicationHookType.POWER_SGD}
POWERSGD = {"matrix_approximation_rank": 32, "start_powerSGD_iter": 2}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", help="the name of a model on the Hugging Face Hub, or its folder")
    parser.add_argument("text", type=Path, help="a text file in UTF-8")
    parser.add_argument("--output", default="fine-tuned", help="the folder for the trained model")
    parser.add_argument("--steps", type=int, default=36)
    parser.add_argument("--seconds", type=float, help="stop at the first evaluation after this much training time")
    parser.add_argument("--target-loss", type=float, help="stop at the first evaluation that reaches this loss")
    parser.add_argument("--backend", choices=["nccl", "gloo"], help="default: nccl on GPUs, and gloo on CPUs")
    parser.add_argument("--hook", choices=HOOKS, help="use one of DDP's compression hooks; PowerSGD has the rank 32")
    parser.add_argument("--batch", type=int, default=2, help="the batch size per worker, in sequences")
    parser.add_argument("--length", type=int, default=64, help="the sequence length, in tokens")
    parser.add_argument("--learning-rate", type=float, default=1e-4)
    parser.add_argument("--held-out", type=int, default=24, help="the size of the validation set, in sequences")
    parser.add_argument("--evaluate-every", type=int, default=4, help="steps between two evaluations")
    parser.add_argument("--evaluate-from", type=int, default=0, help="skip the evaluations between step 0 and this one")
    return parser.parse_args()


def shuffled_sequences(tokens: list[int], length: int) -> torch.Tensor:
    """Cut the tokens into rows of this length, and shuffle the rows in the same way on all workers."""
    rows = torch.tensor(tokens[: len(tokens) // length * length]).view(-1, length)
    return rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]


@torch.no_grad()
def mean_loss(model: torch.nn.Module, batches: tuple[torch.Tensor, ...]) -> float:
    """Return the loss in nats per token, without dropout."""
    model.eval()
    on_device = (rows.to(model.device) for rows in batches)
    total = sum(model(rows, labels=rows).loss.item() * len(rows) for rows in on_device)
    model.train()
    return total / sum(map(len, batches))


def peak_gigabytes(device: torch.device) -> float:
    """Return the peak memory of this process on the device."""
    if device.type == "cuda":
        return torch.cuda.max_memory_allocated(device) / 1e9
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e9


class Progress(TrainerCallback):
    """Prints the elapsed training time after each step, and the validation loss every few steps.

    Rank 0 evaluates alone, because Trainer saves the weights of rank 0. Meanwhile the other workers wait, and the
    clock is paused.
    """

    def __init__(self, held_out: tuple[torch.Tensor, ...], arguments: argparse.Namespace) -> None:
        self.held_out, self.arguments = held_out, arguments
        self.seconds, self.resumed = 0.0, 0.0
        self.passes_start, self.pass_seconds = 0.0, 0.0

    def start_clock(self) -> None:
        if dist.is_initialized():
            dist.barrier()
        self.resumed = time.perf_counter()

    def evaluates(self, state: TrainerState) -> bool:
        step = state.global_step
        is_due = step >= self.arguments.evaluate_from and step % self.arguments.evaluate_every == 0
        return is_due or step in (0, state.max_steps)

    def should_stop(self, loss: float, device: torch.device) -> bool:
        """Whether the time is over or the target is reached. Rank 0 decides for all workers."""
        most_seconds, target = self.arguments.seconds, self.arguments.target_loss
        stops = (most_seconds is not None and self.seconds > most_seconds) or (target is not None and loss <= target)
        decision = torch.tensor(int(stops), device=device)
        if dist.is_initialized():
            dist.broadcast(decision, 0)
        return bool(decision)

    def on_step_begin(self, *_: object, **__: object) -> None:
        self.passes_start = time.thread_time()

    def on_pre_optimizer_step(self, *_: object, **__: object) -> None:
        """Measure the processor time of the forward and the backward pass. On CPUs, it shows the machine's speed."""
        self.pass_seconds = time.thread_time() - self.passes_start

    def on_step_end(self, _options: object, state: TrainerState, control: TrainerControl, **objects: Any) -> None:
        model, loss = objects["model"], math.inf
        if model.device.type == "cuda":
            torch.cuda.current_stream().synchronize()
        seconds = self.seconds + time.perf_counter() - self.resumed
        if state.is_world_process_zero:
            line = f"step {state.global_step}: {seconds:.2f} s, peak memory {peak_gigabytes(model.device):.2f} GB"
            line += f", {self.pass_seconds:.3f} s of CPU time in forward and backward"
            if self.evaluates(state):
                loss = mean_loss(model, self.held_out)
                line += f", held-out loss {loss:.4f}"
            print(line, flush=True)
        if self.evaluates(state):
            self.seconds = seconds
            if state.global_step and self.should_stop(loss, model.device):
                control.should_training_stop = True
            self.start_clock()

    on_train_begin = on_step_end


def use_hook(ddp_options: DistributedDataParallelKwargs, hook: str, backend: str) -> None:
    ddp_options.comm_hook = HOOKS[hook]
    if hook == "powersgd":
        ddp_options.comm_state_option = POWERSGD
        if backend == "gloo":  # With several buckets, the workers would start their all-reduces in different orders.
            ddp_options.bucket_cap_mb = 1 << 20


def train(arguments: argparse.Namespace) -> None:
    on_cpu = not torch.cuda.is_available()
    backend = arguments.backend or ("gloo" if on_cpu else "nccl")
    options = TrainingArguments(
        arguments.output, max_steps=arguments.steps, per_device_train_batch_size=arguments.batch,
        learning_rate=arguments.learning_rate, lr_scheduler_type="constant_with_warmup", warmup_steps=4,
        use_cpu=on_cpu, ddp_backend=backend if "WORLD_SIZE" in os.environ else None,
        ddp_find_unused_parameters=False, save_strategy="no", logging_strategy="no", report_to=[], disable_tqdm=True,
    )  # fmt: skip
    tokenizer = AutoTokenizer.from_pretrained(arguments.model)
    model = AutoModelForCausalLM.from_pretrained(arguments.model, dtype=torch.float32)
    tokens = tokenizer(arguments.text.read_text(encoding="utf-8"), verbose=False)["input_ids"]
    sequences = shuffled_sequences(tokens, arguments.length)
    held_out = sequences[: arguments.held_out].split(arguments.batch)
    progress = Progress(held_out, arguments)
    training = [{"input_ids": row, "labels": row} for row in sequences[arguments.held_out :]]
    trainer = Trainer(model, options, default_data_collator, training, processing_class=tokenizer, callbacks=[progress])
    if arguments.hook:
        use_hook(trainer.accelerator.ddp_handler, arguments.hook, backend)
    progress.start_clock()
    trainer.train()
    trainer.save_model()


def main() -> None:
    # PyTorch may hang if DDP outlives its Gloo group, so the model is local to train().
    train(parse_arguments())
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
