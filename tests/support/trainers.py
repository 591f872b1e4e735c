"""A tiny GPT-2 under the Trainer of transformers, with sequences of different lengths."""

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast, Trainer, TrainingArguments

SEQUENCES = 45
"""With 2 sequences in a micro-batch and 4 micro-batches in a step, an epoch has 5 whole steps and a shorter one."""
ARGUMENTS = {
    "max_steps": 14, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 4, "learning_rate": 1e-2,
    "adam_epsilon": 1e-4, "lr_scheduler_type": "cosine", "max_grad_norm": 0.5, "save_strategy": "no", "use_cpu": True,
    "disable_tqdm": True, "logging_steps": 100,
}  # fmt: skip


def sequences() -> list[dict[str, torch.Tensor]]:
    """Return the training data. The numbers of labels differ, so a wrong weighting of micro-batches shows."""
    tokens = torch.randint(16, (SEQUENCES, 8), generator=torch.Generator().manual_seed(0))
    labels = tokens.masked_fill(torch.arange(8) > 2 + torch.arange(SEQUENCES)[:, None] % 6, -100)
    return [{"input_ids": row, "labels": label} for row, label in zip(tokens, labels, strict=True)]


class Stream(torch.utils.data.IterableDataset[Any]):
    """Data without a length. Trainer adds the last micro-batches of an epoch to the first step of the next one."""

    def __iter__(self) -> Iterator[dict[str, torch.Tensor]]:
        return iter(sequences())


class ShuffledStream(Stream):
    """Shuffles with Python's global generator."""

    def __iter__(self) -> Iterator[dict[str, torch.Tensor]]:
        return iter(random.sample(sequences(), SEQUENCES))


class EagerSampler(torch.utils.data.Sampler[int]):
    """Shuffles with torch's global generator as soon as an iterator is created, as a loader with processes does."""

    def __iter__(self) -> Iterator[int]:
        return iter(torch.randperm(SEQUENCES).tolist())

    def __len__(self) -> int:
        return SEQUENCES


def tiny_gpt2() -> GPT2LMHeadModel:
    torch.manual_seed(0)
    zero_settings = dict.fromkeys(["resid_pdrop", "embd_pdrop", "attn_pdrop", "bos_token_id", "eos_token_id"], 0)
    return GPT2LMHeadModel(GPT2Config(vocab_size=16, n_positions=8, n_embd=16, n_layer=1, n_head=1, **zero_settings))


def make_trainer(folder: Path, model: Any = None, data: Any = None, **changes: Any) -> Trainer:
    """`changes` replace the default training arguments."""
    options = TrainingArguments(str(folder), **ARGUMENTS | changes)
    return Trainer(model or tiny_gpt2(), options, train_dataset=data or sequences(), eval_dataset=sequences()[:4])


def make_sft_trainer(folder: Path) -> Trainer:
    """Return the SFTTrainer of TRL, which the tests don't install."""
    from datasets import Dataset
    from tokenizers import Tokenizer, models
    from trl import SFTConfig, SFTTrainer

    words = Tokenizer(models.WordLevel({str(token): token for token in range(16)}, "0"))
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, eos_token="0", pad_token="0")
    data = Dataset.from_list([{"input_ids": row["labels"][row["labels"] >= 0].tolist()} for row in sequences()])
    options = SFTConfig(str(folder), **ARGUMENTS, bf16=False)
    return SFTTrainer(tiny_gpt2(), options, train_dataset=data, processing_class=tokenizer)
