"""The Trainer of transformers on GPUs, under `relaxc run` and with `relaxc.ElasticCallback`."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import gpu
import loops
import pytest
import torch
import torch.distributed as dist
from families import hold_store
from library_runs import train_and_resume
from pool import Pool
from ports import free_port

import relaxc


@pytest.mark.parametrize("spec", ["four_bits", "late_updates"])
def test_the_trainer_trains_evaluates_saves_and_resumes(spec: str, tmp_path: Path) -> None:
    """Each worker imports transformers itself, since a fork after that can't use CUDA."""
    gpu.needs_devices(2)
    output = train_and_resume("transformers", spec, tmp_path)
    assert spec != "four_bits" or "on 2 workers over nccl" in output.lower(), output


class Preempted(Exception):
    pass


def while_a_host_fails(rank: int, _workers: int, folder: Path, port: int, precision: str) -> tuple[int, list[float]]:
    """Return the last step, and the losses before the training, after plain Trainer's, and after the elastic one."""
    import trainers

    hold_store(rank, port)
    dist.barrier()
    dist.destroy_process_group()
    plain, elastic = (trainers.make_trainer(folder / str(rank), use_cpu=False, **{precision: True}) for _ in range(2))
    assert elastic.args.device.type == "cuda"
    first_loss = plain.evaluate()["eval_loss"]
    plain.train()

    def fail(*_: object) -> None:
        if rank == 2 and elastic.state.global_step >= 3 and torch.is_grad_enabled():
            raise Preempted

    elastic.model.register_forward_hook(fail)
    elastic.add_callback(relaxc.ElasticCallback(elastic, f"127.0.0.1:{port}", loops.plan("four_bits"), min_workers=2))
    with suppress(Preempted):
        elastic.train()
    return elastic.state.global_step, [first_loss, *(each.evaluate()["eval_loss"] for each in (plain, elastic))]


@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_the_elastic_callback_goes_on_without_a_host(pool: Pool, tmp_path: Path, precision: str) -> None:
    *survivors, (last_step, _) = pool.run(while_a_host_fails, 3, tmp_path, free_port(), precision)
    assert last_step < 14
    for step, (first, plain, elastic) in survivors:
        assert step == 14 and first - elastic == pytest.approx(first - plain, rel=0.1)
