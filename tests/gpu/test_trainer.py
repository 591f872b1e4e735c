"""The Trainer of transformers on GPUs, under `relaxc run` and with `relaxc.ElasticCallback`."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import gpu
import loops
import pytest
import torch
import torch.distributed as dist
from families import hold_store
from library_runs import train_and_resume
from pool import Pool
from ports import free_port
from waiting import HANG, until

import relaxc

STEPS = 8


@pytest.mark.parametrize("spec", ["four_bits", "late_updates"])
def test_the_trainer_trains_evaluates_saves_and_resumes(spec: str, tmp_path: Path) -> None:
    """Each worker imports transformers itself, since a fork after that can't use CUDA."""
    gpu.needs_devices(2)
    output = train_and_resume("transformers", spec, tmp_path)
    assert spec != "four_bits" or "on 2 workers over nccl" in output.lower(), output


class Preempted(Exception):
    pass


def weights_of(trainer: Any) -> torch.Tensor:
    return torch.nn.utils.parameters_to_vector(trainer.model.parameters()).detach().cpu()


def while_a_host_fails(rank: int, _workers: int, folder: Path, port: int, precision: str) -> tuple[int, float]:
    """Return the last step. Rank 0 also returns the error of its weights, relative to plain Trainer's total update."""
    import trainers

    hold_store(rank, port)
    dist.barrier()
    dist.destroy_process_group()
    with patch.object(trainers.TrainingArguments, "n_gpu", 1):  # This is the effect of CUDA_VISIBLE_DEVICES.
        options = {"use_cpu": False, precision: True, "max_steps": STEPS}
        plain, elastic = (trainers.make_trainer(folder / str(rank), **options) for _ in range(2))
        assert elastic.args.device.type == "cuda"

        def fail(*_: object) -> None:
            if rank == 2 and elastic.state.global_step >= 2:
                raise Preempted

        elastic.model.register_forward_hook(fail)
        plan = loops.plan("allreduce")
        elastic.add_callback(relaxc.ElasticCallback(elastic, f"127.0.0.1:{port}", plan, min_workers=2))
        with suppress(Preempted):
            elastic.train()
        if rank > 0:
            return elastic.state.global_step, 0.0
        first = weights_of(plain)
        plain.train()
    error = (weights_of(elastic) - weights_of(plain)).norm() / (weights_of(plain) - first).norm()
    return elastic.state.global_step, float(error)


@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_the_elastic_callback_goes_on_without_a_host(pool: Pool, tmp_path: Path, precision: str) -> None:
    (step, error), (other_step, _), (last_step, _) = pool.run(while_a_host_fails, 3, tmp_path, free_port(), precision)
    assert step == other_step == STEPS > last_step
    assert error < 0.05


def with_fsdp2(rank: int, _workers: int, folder: Path, ports: list[int]) -> torch.Tensor:
    """Host 1 fails after two steps, and joins again once host 0 has saved. Return this rank's shard of the weights."""
    import trainers

    host, shard = divmod(rank, 2)
    hold_store(rank, ports[2])
    dist.barrier()
    dist.destroy_process_group()
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(ports[host]), RANK=str(shard), WORLD_SIZE="2")
    os.environ.update(LOCAL_RANK=str(rank), LOCAL_WORLD_SIZE="2")  # accelerate selects the device by the local rank.

    def train(fails: bool) -> torch.Tensor:
        trainer = trainers.make_trainer(folder / str(host), use_cpu=False, bf16=True, fsdp=True, max_steps=4)
        assert trainer.accelerator.is_fsdp2 and "nccl" in dist.get_backend()

        def fail(*_: object) -> None:
            if fails and trainer.state.global_step == 2:
                raise Preempted

        trainer.model.register_forward_pre_hook(fail)
        address, plan = f"127.0.0.1:{ports[2]}", loops.plan("allreduce")
        trainer.add_callback(relaxc.ElasticCallback(trainer, address, plan, min_workers=2, heartbeat_timeout=HANG))
        assert trainer.train().global_step == 4
        return torch.cat([p.detach().to_local().flatten() for p in trainer.model.parameters()]).cpu()

    with suppress(Preempted):
        return train(fails=host == 1)
    until(lambda: relaxc.last_checkpoint(folder / "0"))
    return train(fails=False)


def test_a_host_with_fsdp2_is_one_member(pool: Pool, tmp_path: Path) -> None:
    gpu.needs_devices(4)
    shards = pool.run(with_fsdp2, 4, tmp_path, [free_port() for _ in range(3)])
    pool.close()  # The workers keep torchrun's variables, and accelerate's state.
    assert torch.equal(torch.cat(shards[:2]), torch.cat(shards[2:]))
