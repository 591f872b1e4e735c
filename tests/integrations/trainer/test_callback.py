"""Trainer with `relaxc.ElasticCallback` on several hosts. Plain Trainer on one host is the oracle.

A host fails by an exception here. benchmarks/fault_tolerance/trainer/ kills and freezes processes.
"""

import os
from collections.abc import Callable
from contextlib import nullcontext, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
from families import FAMILIES, hold_store
from log_lines import logged
from pool import Pool
from ports import free_port
from waiting import HANG, until

import relaxc
from relaxc.comm.collectives import checksum
from relaxc.errors import ExchangeError, ModelError

pytestmark = pytest.mark.slow

FAILS_AT, RETURNS_AT = 3, 8
"""Host 1 fails in the middle of the first of these steps. A new host joins before the second one, in the next epoch."""


class Preempted(Exception):
    pass


def trainer_for(case: str, folder: Path, **changes: Any) -> Any:
    import peft
    import trainers

    if case == "trl":
        return trainers.make_sft_trainer(folder)
    datasets = {"stream": trainers.Stream(), "shuffled stream": trainers.ShuffledStream()}
    datasets["other data"] = trainers.sequences()[:: -1 if folder.name == "2" else 1]
    model, data = trainers.tiny_gpt2(), datasets.get(case)
    if case == "lora":
        model = peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules=["c_attn"], fan_in_fan_out=True))
    if case == "unused":  # Weight decay would shrink it if it got a zero gradient.
        model.spare, changes["weight_decay"] = torch.nn.Linear(16, 16), 0.5
    changes |= {
        "bf16": {"bf16": True},
        "evaluation": {"eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps", "save_steps": 2},
        "few micro-batches": {"gradient_accumulation_steps": 1, "per_device_train_batch_size": 8},
        "epochs": {"max_steps": -1, "num_train_epochs": 3},
        "checkpointing": {"gradient_checkpointing": True},
    }.get(case, {})
    trainer = trainers.make_trainer(folder, model, data, **changes)
    if case == "own loader":
        loader = torch.utils.data.DataLoader(trainers.sequences(), 2, sampler=trainers.EagerSampler())
        trainer.get_train_dataloader = lambda: loader
    if case == "scaler":  # accelerate has no fp16 for CPUs. The first scales overflow, so their steps are skipped.
        trainer.accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=2.0**100, backoff_factor=2.0**-30)
        next(model.parameters()).register_hook(
            lambda gradient: gradient.masked_fill(gradient.abs() > 2.0**50, torch.inf)
        )
    return trainer


def weights_of(trainer: Any) -> torch.Tensor:
    return torch.nn.utils.parameters_to_vector(trainer.model.parameters()).detach()


def on_event(trainer: Any, name: str, call: Callable[[int], object]) -> None:
    """Call a function with the step of the trainer at each event `name`."""
    import transformers

    callback = type(f"Callback{id(call)}", (transformers.TrainerCallback,), {})()  # Trainer warns of a repeated class.
    setattr(callback, name, lambda _arguments, state, *_, **_objects: call(state.global_step) and None)
    trainer.add_callback(callback)


def train(trainer: Any, port: int, spec: str, checkpoint: Path | None = None, **options: Any) -> list[int]:
    """Train as a host of the run, and return the steps that Trainer has counted."""
    steps: list[int] = []
    on_event(trainer, "on_step_end", steps.append)
    # `heartbeat_timeout` is long, since a host may block until another one joins, and no host can join while a member
    # counts as unresponsive.
    trainer.add_callback(
        relaxc.ElasticCallback(trainer, f"127.0.0.1:{port}", loops.plan(spec), heartbeat_timeout=HANG, **options)
    )
    trainer.train(resume_from_checkpoint=checkpoint and str(checkpoint))
    return steps


def become_host(rank: int, port: int) -> None:
    """Start the store, and leave the process group of the pool, which Trainer would take for a run of DDP."""
    hold_store(rank, port)
    dist.barrier()
    dist.destroy_process_group()


def run_of(trainer: Any) -> Any:
    return next(each._run for each in trainer.callback_handler.callbacks if isinstance(each, relaxc.ElasticCallback))


def with_faults(
    rank: int, _workers: int, folder: Path, port: int, spec: str, case: str
) -> tuple[list[int], torch.Tensor, list[str]]:
    """Hosts 0 and 1 begin the run. Host 1 fails, and host 2 joins."""
    become_host(rank, port)
    trainer = trainer_for(case, folder / str(rank))

    def fail(*_: object) -> None:
        if rank == 1 and trainer.state.global_step >= FAILS_AT:
            raise Preempted

    def wait_for_hosts(step: int) -> None:
        if step == RETURNS_AT - 2 and rank == 0:  # With an asynchronous spec, host 1 may not have failed yet.
            membership = run_of(trainer)._membership
            until(lambda: len(membership.view.members) == 1 or membership.change_requested)
        if step in (1, RETURNS_AT) and rank == 0:
            (folder / f"may join after {step}").touch()
            until(lambda: run_of(trainer)._membership.change_requested)

    trainer.model.register_forward_hook(lambda *_: fail() if torch.is_grad_enabled() else None)
    on_event(trainer, "on_step_end", wait_for_hosts)
    steps: list[int] = []
    with logged() as lines, suppress(Preempted):
        until(lambda: rank == 0 or (folder / f"may join after {1 if rank == 1 else RETURNS_AT}").exists())
        steps = train(trainer, port, spec)
    return steps, weights_of(trainer), lines


def alone(_rank: int, _workers: int, folder: Path, case: str) -> tuple[int, torch.Tensor]:
    dist.destroy_process_group()
    trainer = trainer_for(case, folder)
    return trainer.train().global_step, weights_of(trainer)


def distance(weights: torch.Tensor, reference: torch.Tensor) -> float:
    return float((weights - reference).norm() / reference.norm())


def progress(weights: torch.Tensor) -> float:
    """Return by how much these weights lower the loss of the first weights."""
    import trainers

    model, batch = trainers.tiny_gpt2(), torch.utils.data.default_collate(trainers.sequences())
    before = model(**batch).loss.item()
    torch.nn.utils.vector_to_parameters(weights, model.parameters())
    return before - model(**batch).loss.item()


CASES = ["plain", "lora", "stream", "bf16", "scaler", "evaluation", "few micro-batches", "epochs", "checkpointing"]


@pytest.mark.every_case
@pytest.mark.parametrize("case", [*CASES, "unused", "trl"])
def test_hosts_that_fail_and_join_train_as_one_host_does(pool: Pool, tmp_path: Path, case: str) -> None:
    if case == "trl" and not find_spec("trl"):
        pytest.skip("needs `pip install trl`")
    [(last, expected)] = pool.run(alone, 1, tmp_path / "alone", case)
    first, _, joined = pool.run(with_faults, 3, tmp_path, free_port(), FAMILIES["exact"], case)
    assert first[0] == list(range(1, last + 1)) and joined[0] == list(range(RETURNS_AT + 1, last + 1))
    assert torch.equal(first[1], joined[1])
    assert distance(first[1], expected) < (1e-2 if case == "bf16" else 1e-5)
    assert any("the hosts take" in line for line in joined[2])


WITHOUT_DELAYED = [spec for family, spec in FAMILIES.items() if family != "delayed"]
"""The delayed spec has an exact oracle, and so a test of its own."""


@pytest.mark.parametrize("spec", [*WITHOUT_DELAYED, "four_bits", "late_updates", "low_rank"])
def test_each_family_loses_no_step(pool: Pool, tmp_path: Path, spec: str) -> None:
    [(last, expected)] = pool.run(alone, 1, tmp_path / "alone", "plain")
    first, _, joined = pool.run(with_faults, 3, tmp_path, free_port(), spec, "plain")
    assert first[0] == list(range(1, last + 1)) and joined[0] == list(range(last + 1 - len(joined[0]), last + 1))
    assert all(progress(host[1]) > 0.5 * progress(expected) for host in (first, joined))


def alone_with_a_delay(_rank: int, _workers: int, folder: Path, idle_steps: set[int]) -> tuple[int, torch.Tensor]:
    """Run plain Trainer with the algorithm of specs/builtin/gradients_late.relax. In `idle_steps`, no mean is due."""
    dist.destroy_process_group()
    trainer = trainer_for("plain", folder)
    parameters, clip = list(trainer.model.parameters()), trainer.accelerator.clip_grad_norm_
    earlier, leads, bases = {}, dict.fromkeys(parameters, 0), {}

    def delay_and_clip(*arguments: Any) -> Any:
        for p in parameters:
            earlier[p], p.grad = p.grad, None if trainer.state.global_step in idle_steps else earlier[p]
        return clip(*arguments)

    def remove_leads(_step: int) -> None:
        for p in parameters:
            p.data -= leads[p]
            bases[p] = p.data + leads[p] / 8

    def add_leads(_step: int) -> None:
        for p in parameters:
            leads[p] = 4 * (p.data - bases[p])
            p.data += leads[p]

    trainer.accelerator.clip_grad_norm_ = delay_and_clip
    on_event(trainer, "on_pre_optimizer_step", remove_leads)
    on_event(trainer, "on_optimizer_step", add_leads)
    return trainer.train().global_step, weights_of(trainer)


def test_a_change_of_the_hosts_loses_only_the_delayed_gradients_in_flight(pool: Pool, tmp_path: Path) -> None:
    first, _, joined = pool.run(with_faults, 3, tmp_path, free_port(), FAMILIES["delayed"], "plain")
    # With a delay, host 0 may be ahead of host 1 or behind it, so timing decides in which step it notices the failure.
    changes = [{0, 1, noticed_at, RETURNS_AT} for noticed_at in range(1, FAILS_AT + 2)]
    oracles = [pool.run(alone_with_a_delay, 1, tmp_path / "alone", steps)[0] for steps in changes]
    last = oracles[0][0]
    assert first[0] == list(range(1, last + 1)) and joined[0] == list(range(RETURNS_AT + 1, last + 1))
    assert torch.equal(first[1], joined[1])
    assert min(distance(first[1], expected) for _, expected in oracles) < 1e-5


def loaded_batches(rank: int, _workers: int, folder: Path, port: int, case: str) -> tuple[dict[int, int], list[str]]:
    """Return a checksum of this host's first micro-batch in each step, and its log."""
    from relaxc.integrations.trainer.steps import SharedSteps

    compute, sums = SharedSteps.compute, {}

    def spy(steps: Any, batches: Any) -> torch.Tensor:
        sums[steps._trainer.state.global_step] = int(checksum([batches[0].inputs["input_ids"]]))
        return compute(steps, batches)

    with patch.object(SharedSteps, "compute", spy):
        return sums, with_faults(rank, _workers, folder, port, FAMILIES["exact"], case)[2]


@pytest.mark.every_case
@pytest.mark.parametrize("case", ["shuffled stream", "own loader", "other data"])
def test_a_new_host_loads_the_batches_of_the_run_or_warns(pool: Pool, tmp_path: Path, case: str) -> None:
    (of_run, _), _, (of_new_host, log) = pool.run(loaded_batches, 3, tmp_path, free_port(), case)
    assert of_new_host and (of_new_host.items() <= of_run.items()) == (case != "other data")
    assert any("have loaded different batches" in line for line in log) == (case == "other data")


def until_all_are_lost(
    rank: int, _workers: int, folder: Path, port: int, checkpoints: list[int | None]
) -> torch.Tensor:
    """Without `checkpoints`, all hosts fail after step 9. Otherwise each host resumes from its entry."""
    become_host(rank, port)
    trainer = trainer_for("plain", folder / str(rank), save_strategy="steps", save_steps=4)

    def fail(step: int) -> None:
        if step == 9 and not checkpoints:
            raise Preempted

    on_event(trainer, "on_step_end", fail)
    step = checkpoints[rank] if checkpoints else None
    with nullcontext() if checkpoints else pytest.raises(Preempted):
        train(trainer, port, FAMILIES["exact"], step and folder / str(rank) / f"checkpoint-{step}", min_workers=3)
    return weights_of(trainer)


def test_after_the_loss_of_all_hosts_the_run_resumes_from_the_newest_checkpoint(pool: Pool, tmp_path: Path) -> None:
    [(_, expected)] = pool.run(alone, 1, tmp_path / "alone", "plain")
    pool.run(until_all_are_lost, 3, tmp_path, free_port(), [])
    for weights in pool.run(until_all_are_lost, 3, tmp_path, free_port(), [None, 8, 4]):
        assert distance(weights, expected) < 1e-5


def with_a_restart(rank: int, _workers: int, folder: Path, port: int) -> torch.Tensor:
    """Host 1 fails after it has saved step 8, in the second epoch of a stream. It resumes while the run pauses."""
    become_host(rank, port)
    trainer, restarted = (trainer_for("stream", folder / str(rank), save_strategy="steps", save_steps=8) for _ in "ab")

    def fail(_step: int) -> None:
        if rank == 1:
            raise Preempted

    on_event(trainer, "on_save", fail)
    with suppress(Preempted):
        train(trainer, port, FAMILIES["exact"], min_workers=2)
        return weights_of(trainer)
    train(restarted, port, FAMILIES["exact"], folder / "1" / "checkpoint-8", min_workers=2)
    return weights_of(restarted)


def test_a_host_that_resumes_at_the_step_of_the_run_takes_its_position_in_a_stream(pool: Pool, tmp_path: Path) -> None:
    [(_, expected)] = pool.run(alone, 1, tmp_path / "alone", "stream")
    assert all(distance(weights, expected) < 1e-5 for weights in pool.run(with_a_restart, 2, tmp_path, free_port()))


def after_the_last_step(rank: int, _workers: int, folder: Path, port: int) -> int:
    """Host 1 joins when host 0 has made the last step of the run."""
    become_host(rank, port)
    trainer = trainer_for("plain", folder / str(rank), save_strategy="steps", save_steps=100)

    def wait_for_host(step: int) -> None:
        if step == 14:
            (folder / "may join").touch()
            until(lambda: run_of(trainer)._membership.change_requested)
            run_of(trainer)._worker.begin_iteration()

    on_event(trainer, "on_step_end", wait_for_host)
    until(lambda: rank == 0 or (folder / "may join").exists())
    train(trainer, port, FAMILIES["exact"])
    return int(trainer.state.global_step)


def test_a_host_that_gets_the_state_of_the_last_step_saves_it(pool: Pool, tmp_path: Path) -> None:
    assert pool.run(after_the_last_step, 2, tmp_path, free_port()) == [14, 14]
    assert (tmp_path / "1" / "checkpoint-14").exists()


def flushed_files(rank: int, _workers: int, folder: Path, port: int) -> set[str]:
    """Return the files that were flushed while the checkpoint of step 7 existed."""
    become_host(rank, port)
    trainer, paths = trainer_for("plain", folder, save_strategy="steps", save_steps=7, save_total_limit=1), set()

    def record(descriptor: int) -> None:
        if (folder / "checkpoint-7").exists():
            paths.add(os.path.realpath(f"/proc/self/fd/{descriptor}"))

    with patch("os.fsync", record):
        train(trainer, port, FAMILIES["exact"])
    return paths


def test_a_checkpoint_is_on_the_disk_before_the_previous_one_is_deleted(pool: Pool, tmp_path: Path) -> None:
    [flushed] = pool.run(flushed_files, 1, tmp_path, free_port())
    assert flushed >= set(map(str, (tmp_path / "checkpoint-14").iterdir()))


def with_unequal_speeds(rank: int, _workers: int, folder: Path, port: int) -> tuple[list[int], torch.Tensor]:
    """Host 0 reports three times the time of host 1. Return this host's micro-batches in each step."""
    from relaxc.integrations.trainer.shares import MicroBatchTimes

    become_host(rank, port)
    trainer, passes, counts = trainer_for("plain", folder / str(rank)), [], []
    trainer.model.register_forward_hook(lambda *_: passes.append(1))
    on_event(trainer, "on_step_end", lambda _: (counts.append(len(passes)), passes.clear()))
    with patch.object(MicroBatchTimes, "report", lambda _: 1.0 if (rank == 1) == (len(counts) < 8) else 3.0):
        train(trainer, port, FAMILIES["exact"], min_workers=2)
    return counts, weights_of(trainer)


def test_the_faster_host_takes_more_micro_batches_and_the_weights_stay_the_same(pool: Pool, tmp_path: Path) -> None:
    [(_, expected)] = pool.run(alone, 1, tmp_path / "alone", "plain")
    first, second = pool.run(with_unequal_speeds, 2, tmp_path, free_port())
    assert (first[0][4], second[0][4], first[0][8], second[0][8]) == (1, 3, 3, 1)
    assert distance(first[1], expected) < 1e-5


def with_another_batch_size(rank: int, _workers: int, folder: Path, port: int) -> str:
    become_host(rank, port)
    trainer = trainer_for("plain", folder / str(rank), gradient_accumulation_steps=4 + rank)
    on_event(trainer, "on_step_end", lambda _: ((folder / "began").touch(), until((folder / "refused").exists)))
    if rank == 0:
        return str(train(trainer, port, FAMILIES["exact"])[-1])
    until((folder / "began").exists)
    with pytest.raises(ExchangeError) as caught:
        train(trainer, port, FAMILIES["exact"])
    (folder / "refused").touch()
    return caught.value.message


def test_a_host_with_other_batches_is_refused(pool: Pool, tmp_path: Path) -> None:
    last, message = pool.run(with_another_batch_size, 2, tmp_path, free_port())
    assert last == "14" and "the run has gradient_accumulation_steps = 4, the worker gradient_acc" in message


def refusals(_rank: int, _workers: int, folder: Path) -> dict[str, str]:
    """Return the message of each unsupported option. No store is needed, since the errors come first."""
    import transformers

    dist.destroy_process_group()
    with_evaluation = {"eval_strategy": "steps", "save_strategy": "steps", "metric_for_best_model": "loss"}
    cases = {
        "EarlyStoppingCallback": with_evaluation,
        "load_best_model_at_end": with_evaluation | {"load_best_model_at_end": True},
        "a scheduler that follows a metric": with_evaluation | {"lr_scheduler_type": "reduce_lr_on_plateau"},
        "auto_find_batch_size": {"auto_find_batch_size": True},
        "sync_ref_model": {},
        "save_only_model": {"save_only_model": True},
        "ignore_data_skip": {"ignore_data_skip": True},
        "an optimizer with parameters that the model doesn't have": {},
    }
    messages = {}
    for name, changes in cases.items():
        trainer = trainer_for("plain", folder, **changes)
        trainer.args.sync_ref_model = name == "sync_ref_model"
        if name == "EarlyStoppingCallback":
            trainer.add_callback(transformers.EarlyStoppingCallback())
        if name.startswith("an optimizer"):
            trainer.optimizer = torch.optim.SGD([*trainer.model.parameters(), torch.ones(1, requires_grad=True)])
        with pytest.raises(ModelError, match="RX0497") as caught:
            train(trainer, 1, FAMILIES["exact"])
        messages[name] = caught.value.message
    for name, local_size, has_fsdp in [("several hosts", "1", False), ("DDP", "2", False), ("FSDP1", "2", True)]:
        with (
            patch.object(transformers.TrainingArguments, "world_size", 2),
            patch.dict(os.environ, LOCAL_WORLD_SIZE=local_size),
            patch.object(trainer, "is_fsdp_enabled", has_fsdp),
            pytest.raises(ModelError, match="RX0497") as caught,
        ):
            relaxc.ElasticCallback(trainer, "host:1", loops.plan(FAMILIES["exact"])).on_train_begin()
        assert "fsdp" in str(caught.value.help)
        messages[name] = caught.value.message
    with patch.object(transformers.Trainer, "_run_epoch", lambda _self: None), pytest.raises(ModelError) as caught:
        relaxc.ElasticCallback(trainer, "host:1")
    return messages | {f"pip install transformers=={transformers.__version__}": str(caught.value.help)}


def test_unsupported_options_and_versions_are_refused_before_the_first_step(pool: Pool, tmp_path: Path) -> None:
    [messages] = pool.run(refusals, 1, tmp_path)
    assert all(name in message for name, message in messages.items()), messages
