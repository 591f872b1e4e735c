"""The part that all integrations share: the wrapped model, its average, its checkpoints and its metrics.

The state of each worker is saved beside the checkpoint of a library, as the folder of parts that `relaxed.save()`
writes. Checkpoints of these libraries have the model and the optimizer of one worker. If the weights differ between
workers, the part of each worker also has its trained weights, its buffers and the states of its optimizers.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import relaxc
from relaxc.errors import ExchangeError, ModelError
from relaxc.log import advise
from relaxc.training.state import checkpoint_folder as files
from relaxc.training.state.distributed_checkpoint import read_parts, write_part

LOGGED_METRICS = (
    "wait_share",
    "bytes_share",
    "compression_error",
    "worst_compression_error",
    "drift",
    "staleness",
    "members",
)
"""The metrics that a library gets for its logs."""
USE_OWN_LOOP = "write the loop yourself, and call plan.attach"


def changing_tensors(model: relaxc.DistributedDataParallel, with_weights: bool = True) -> dict[str, torch.Tensor]:
    """Return by name the tensors that training may change: persistent buffers, and the trained weights."""
    weights = model.trained_parameters() if with_weights else []
    wanted = set(map(id, [*model.module.buffers(), *weights]))
    saved = model.module.state_dict(keep_vars=True)
    return {name: tensor.detach() for name, tensor in saved.items() if id(tensor) in wanted}


def save_worker(path: Path, model: relaxc.DistributedDataParallel, optimizers: Sequence[Any]) -> None:
    """Write the part of this worker. Only a plan with asynchronous exchanges needs the other workers for this."""
    saved: dict[str, Any] = {"plan": model.relaxed.state_dict()}
    if not model.plan.manifest.keeps_replicas_equal:
        saved["model"] = changing_tensors(model)
        saved["optimizers"] = {n: o.state_dict() for n, o in enumerate(optimizers)}
    folder, own = files.address_of(path), _place(model)
    write_part(saved, f"{folder}/{own}")
    for place in files.stored_checkpoint(folder).parts:
        if place.run != own.run:
            files.remove(f"{folder}/{place}")  # it belongs to an older checkpoint with this name


def load_worker(path: Path, model: relaxc.DistributedDataParallel, optimizers: Sequence[Any]) -> None:
    """Load this worker's part, or the parts of all workers if their number has changed. Collective.

    If a worker finds no part, the plan starts anew on all workers, after a warning.

    Raises:
        ExchangeError: (RX0702) A file is damaged. (RX0703) The parts of another number of workers are of different
            steps.
    """
    relaxed, stored = model.relaxed, files.stored_checkpoint(files.address_of(path))
    rung = torch.tensor([files.saved_rung(stored)], device=model.device)
    dist.all_reduce(rung, dist.ReduceOp.MAX, model.process_group)
    relaxed._attachment.take_saved_rung(int(rung))  # noqa: SLF001 - the names of the files depend on the plan
    own = _place(model)
    others = [place for place in stored.parts if place.run != own.run]
    if missing := _ranks_without_file(own in stored.parts or bool(others), model):
        if model.process_group.rank() == 0:
            advise(f"rank {missing[0]} has no files in {path}, so the plan starts anew from the saved weights")
    elif own in stored.parts:
        saved = _read(f"{stored.path}/{own}")
        model.module.load_state_dict(saved.get("model", {}), strict=False)
        for number, state in saved.get("optimizers", {}).items():
            optimizers[number].load_state_dict(state)
        relaxed.load_state_dict(saved["plan"])
    else:
        states = [_read(f"{stored.path}/{place}", ["plan"])["plan"] for place in others]
        _refuse_different_steps(path, states, model)
        relaxed.load_state_dict({key: value for state in states for key, value in state.items()})


def remove_worker(path: Path) -> None:
    """Delete the part of this worker, and the folder if no other part is left."""
    stored = files.stored_checkpoint(files.address_of(path))
    for place in stored.parts:
        if (place.rank, place.workers) == (dist.get_rank(), dist.get_world_size()):
            files.remove(f"{stored.path}/{place}")
    with suppress(OSError):
        path.rmdir()


def _read(part: str, sections: Sequence[str] | None = None) -> dict[str, Any]:
    if file := files.damaged_file(part):
        raise ExchangeError("RX0702", f"the file {file} is damaged or missing", "resume from an earlier checkpoint")
    return read_parts([part], sections, lambda *_: None)[0]


def _refuse_different_steps(path: Path, states: Sequence[Any], model: relaxc.DistributedDataParallel) -> None:
    """Raises ExchangeError (RX0703) if the parts are of different steps, which only an asynchronous plan allows."""
    steps = {max((v for key, v in s.items() if "/t/rank" in key), default=s["iterations"]) for s in states}
    if len(steps) > 1 and not model.plan.manifest.has_asynchronous_exchanges:
        raise ExchangeError("RX0703", f"the files in {path} are of different steps", "resume from another checkpoint")


def _ranks_without_file(has_file: bool, model: relaxc.DistributedDataParallel) -> list[int]:
    missing = torch.zeros(model.process_group.size(), dtype=torch.int32, device=model.device)
    missing[model.process_group.rank()] = not has_file
    dist.all_reduce(missing, group=model.process_group)
    return missing.nonzero().flatten().tolist()


def _place(model: relaxc.DistributedDataParallel) -> files.Place:
    grouping = model.relaxed._attachment.scheduled.grouping  # noqa: SLF001 - only the names of files need it
    return files.Place(dist.get_rank(), dist.get_world_size(), grouping=grouping)


def take_attach_arguments(options: dict[str, Any]) -> dict[str, Any]:
    """Remove the keyword arguments of `Plan.attach` from `options`, and return them.

    Raises ModelError (RX0484) for `paced`.
    """
    if "paced" in options:
        raise ModelError(
            "RX0484", "Trainer and Lightning can't be paced: their loops compute each batch, and make collective calls",
            f"{USE_OWN_LOOP} or relaxc.integrations.accelerate.prepare, and then relaxed.paced()",
        )  # fmt: skip
    parameters = inspect.signature(relaxc.Plan.attach).parameters.values()
    return {p.name: options.pop(p.name) for p in parameters if p.kind is p.KEYWORD_ONLY and p.name in options}


def refuse_sharding(library: str) -> None:
    raise ModelError(
        "RX0484", f"relaxc's integration for {library} can't train a sharded model: the library's checkpoints have no "
        "place for the state of each replica", "use the library's own classes with FSDP2, under `relaxc run`",
    )  # fmt: skip


class TrainingRun:
    """The training of one model with `plan`, in the loop of `library`. `arguments` are for `Plan.attach`."""

    def __init__(self, library: str, plan: relaxc.Plan | str | Path | None, arguments: Mapping[str, Any]) -> None:
        if arguments.get("membership") is not None:
            raise ModelError(
                "RX0484", f"{library} can't train with a membership: it divides the data among a fixed set of workers, "
                "and its own collective calls fail when one of them is lost",
                f"{USE_OWN_LOOP} with the membership, or let torchrun restart the workers from a checkpoint",
            )  # fmt: skip
        self._plan = plan if plan is None or isinstance(plan, relaxc.Plan) else relaxc.compile(plan)
        self._library, self._arguments = library, dict(arguments)
        self.model: relaxc.DistributedDataParallel | None = None
        self._optimizers: list[Any] = []
        self._relaxed: relaxc.AttachedPlan | None = None

    @property
    def shows_one_model(self) -> bool:
        """Whether the models of all workers hold the same weights between two iterations."""
        return self.model is None or self.model.plan.manifest.shows_one_model

    @property
    def exchanges_seldom(self) -> bool:
        """Whether the given plan has steps without an exchange."""
        return self._plan is not None and self._plan.manifest.exchanges_seldom

    @property
    def relaxed(self) -> relaxc.AttachedPlan | None:
        """The attached plan, or the last one if training has ended."""
        if self.model is not None and self.model.is_attached:
            self._relaxed = self.model.relaxed
        return self._relaxed

    @property
    def is_training(self) -> bool:
        return self.model is not None and self.model.is_attached

    @property
    def _attached(self) -> relaxc.AttachedPlan | None:
        return self.relaxed if self.is_training else None

    @property
    def _averaged(self) -> relaxc.AttachedPlan | None:
        """The attached plan, if the models of the workers hold different weights between two iterations."""
        return None if self.shows_one_model else self._attached

    def wrap(self, module: nn.Module, **ddp_arguments: Any) -> relaxc.DistributedDataParallel:
        """Wrap the module where the library would wrap it in DistributedDataParallel. Collective."""
        tensors = sys.modules.get("torch.distributed.tensor")
        if tensors is not None and any(isinstance(p, tensors.DTensor) for p in module.parameters()):
            refuse_sharding(self._library)
        arguments = {**ddp_arguments, **self._arguments}
        self.model = relaxc.DistributedDataParallel(module, spec=self._plan, advise=False, **arguments)
        return self.model

    def attach(self, optimizers: Sequence[Any], scaler: Any) -> relaxc.AttachedPlan:
        """Attach the plan to the wrapped model, with the optimizers that the library will step. Collective."""
        assert self.model is not None
        self._optimizers = list(optimizers)
        return self.model.attach(self._optimizers, scaler=self._arguments.get("scaler", scaler))

    def average(self) -> AbstractContextManager[None]:
        """Give the model the average of all workers within the block, if the workers hold different weights."""
        return nullcontext() if (relaxed := self._averaged) is None else relaxed.consensus()

    @contextmanager
    def evaluation(self) -> Iterator[None]:
        """Do the same as `average`, and also switch schedule-free optimizers to evaluation.

        The switch changes the weights, so it must come before the average, and be undone after it.
        """
        if (relaxed := self._averaged) is None:
            yield
            return
        switched = [o for o in self._optimizers if callable(getattr(o, "eval", None))]
        with relaxed.swap():
            for optimizer in switched:
                optimizer.eval()
            try:
                with relaxed.consensus():
                    yield
            finally:
                for optimizer in switched:
                    optimizer.train()

    def finish(self) -> None:
        """Detach the plan, and leave the same weights and buffers in the models of all workers. Collective."""
        if self.model is None or (relaxed := self._attached) is None:
            return
        tensors = changing_tensors(self.model, with_weights=not self.shows_one_model)
        with relaxed.consensus():
            average = {name: tensor.to("cpu", copy=True) for name, tensor in tensors.items()}
        self.model.detach()
        with torch.no_grad():
            for name, tensor in tensors.items():
                tensor.copy_(average[name])

    def metrics(self) -> dict[str, float]:
        """Return the metrics since the last call, under the names that the library logs. Sends nothing."""
        metrics = {} if (relaxed := self._attached) is None else relaxed.metrics(self._library)
        return {f"relaxc/{name}": float(metrics[name]) for name in LOGGED_METRICS if name in metrics}

    def save(self, path: Path) -> None:
        """Write this worker's part beside a checkpoint of the library."""
        if self.model is not None and self.is_training:
            save_worker(path, self.model, self._optimizers)
        else:
            remove_worker(path)  # An existing part belongs to an older checkpoint with this name.

    def load(self, path: Path) -> None:
        """Load this worker's part, after the library has loaded its checkpoint. Collective."""
        assert self.model is not None
        load_worker(path, self.model, self._optimizers)
