"""Runs one process of a Trainer script. The script isn't changed: this module wraps the classes that it uses."""

import json
import math
import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
import torch.distributed.fsdp
import transformers.models.llama.modeling_llama
from accelerate import DistributedType, PartialState
from accelerate.state import AcceleratorState
from torch.distributed.tensor import DTensor
from transformers import Trainer, TrainerCallback, TrainerState, TrainingArguments

import relaxc
from benchmarks.fault_tolerance.chaos.worker import Settings, enter_host
from benchmarks.fault_tolerance.trainer.cluster import record
from relaxc.comm.failure_detector import own_socket
from relaxc.elastic import replica
from relaxc.elastic.state_transfer import StateTransfer
from relaxc.elastic.state_transfer_messages import TransferProgress
from relaxc.integrations.trainer.callback import ElasticCallback
from relaxc.integrations.trainer.steps import MicroBatch
from relaxc.worker.worker import Worker

MOMENTS = {
    "forward": (MicroBatch, "run"),
    "backward": (Worker, "finish"),
    "update": (Worker, "after_step"),
    "save": (Trainer, "_save_optimizer_and_scheduler"),
    "end of a save": (TrainerState, "save_to_json"),
    "start of a transfer": (StateTransfer, "finish"),
    "transfer": (TransferProgress, "add"),
    "evaluation": (Trainer, "prediction_step"),
}
"""The method of each moment. A process pauses before this method while its file `PID.order` names the moment."""
POLL_SECONDS = 0.05


class Observer(TrainerCallback):
    """Records the events of the training, and holds it at the step in the file `limit` unless the members change."""

    def __init__(self, trainer: Trainer, settings: Settings) -> None:
        self._trainer, self._settings, self._has_stepped = trainer, settings, False

    def on_train_begin(self, *_: Any, **_objects: Any) -> None:
        self._save_weights("first")

    def on_step_begin(self, _arguments: Any, state: TrainerState, *_: Any, **_objects: Any) -> None:
        callbacks = [each for each in self._trainer.callback_handler.callbacks if isinstance(each, ElasticCallback)]
        if callbacks and self._has_stepped:
            self._hold(callbacks[0]._run._membership, state.global_step)  # noqa: SLF001
        self._has_stepped = False

    def _hold(self, member: relaxc.Membership, step: int) -> None:
        record(pid=os.getpid(), reached=step)
        while step >= int((self._settings.folder / "limit").read_text() or 0):
            if member.change_requested or member.end.terminated_at:
                return
            own_socket().record_event(step)  # No host joins while a member seems to hang.
            time.sleep(POLL_SECONDS)

    def on_step_end(self, _arguments: Any, state: TrainerState, *_: Any, **_objects: Any) -> None:
        self._has_stepped = True
        record(pid=os.getpid(), step=state.global_step)

    def on_log(self, _arguments: Any, state: TrainerState, _control: Any, logs: Any, **_objects: Any) -> None:
        record(pid=os.getpid(), logged={"step": state.global_step, **logs})

    def on_train_end(self, *_: Any, **_objects: Any) -> None:
        self._save_weights("last")

    def _save_weights(self, name: str) -> None:
        whole = [p.full_tensor() if isinstance(p, DTensor) else p for p in self._trainer.model.parameters()]
        if self._settings.shard == 0:
            torch.save(torch.cat([p.detach().flatten() for p in whole]), f"{self._settings.host}.{name}")


def _call_before(owner: type, name: str, action: Callable[[Any], object]) -> None:
    method = getattr(owner, name)
    setattr(owner, name, lambda self, *arguments, **keywords: (action(self), method(self, *arguments, **keywords))[1])


def _pause_if_ordered(moment: str) -> None:
    order = Path(f"{os.getpid()}.order")
    with suppress(FileNotFoundError):
        if json.loads(order.read_text()) == [moment]:
            record(pid=os.getpid(), paused=moment)
            while order.exists():
                time.sleep(POLL_SECONDS)


def _count_cpus_as_gpus(_trainer: Trainer) -> None:
    """Make accelerate treat the CPU processes as GPUs, since it turns FSDP on only for accelerators."""
    AcceleratorState._reset_state()  # noqa: SLF001
    PartialState(cpu=True).distributed_type = DistributedType.MULTI_GPU


def main(settings: Settings, namespaces: list[str], script: str, is_plain: bool) -> None:
    """Run the script with torchrun's variables. With `is_plain`, its `ElasticCallback` does nothing."""
    host, shard, shards = settings.host, str(settings.shard), str(settings.case.shards)
    enter_host(namespaces, settings.folder / f"{host}.{shard}.log")
    os.chdir(settings.folder)
    os.environ.update(STORE=settings.store, SPEC=settings.case.spec, OUTPUT=f"disk{host}", GLOO_SOCKET_IFNAME="eth0")
    os.environ.update(HOST=str(host), EVENTS="events")
    torch.set_num_threads(1)
    transformers.logging.disable_progress_bar()
    replica.FREE_STARTS = math.inf  # Faults are so frequent here that the back-off would take most of the time.
    _call_before(TrainingArguments, "__post_init__", lambda self: vars(self).update(use_cpu=True, disable_tqdm=True))
    if settings.case.shards > 1:
        os.environ.update(RANK=shard, LOCAL_RANK=shard, WORLD_SIZE=shards, LOCAL_WORLD_SIZE=shards, OMP_NUM_THREADS="1")
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(settings.replica_port))
        _call_before(Trainer, "__init__", _count_cpus_as_gpus)
    if is_plain:
        relaxc.ElasticCallback = lambda *_, **_options: TrainerCallback()
    _call_before(Trainer, "train", lambda trainer: trainer.add_callback(Observer(trainer, settings)))
    for moment, method in MOMENTS.items():
        _call_before(*method, lambda _, moment=moment: _pause_if_ordered(moment))
    exec(compile(script, "train.py", "exec"), {"__name__": "__main__"})
