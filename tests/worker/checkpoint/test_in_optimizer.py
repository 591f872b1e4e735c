"""The state of a plan travels in `optimizer.state_dict()`, so a script for DDP saves and resumes it."""

import copy
import io
import math
import os
import pickletools
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import patch

import loops
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from cases import one_in, pairs, some_of
from families import FAMILIES, Training, join
from log_lines import logged
from pool import Pool
from ports import free_port
from torch.distributed.checkpoint.state_dict import get_state_dict, set_optimizer_state_dict
from torch.distributed.optim import ZeroRedundancyOptimizer

import relaxc

SAVED, END = 9, 14
"""The save comes between two rounds, while the delayed results of some plans are in flight."""
SYNCHRONOUS = [family for family in FAMILIES if family != "asynchronous"]
Life = tuple[int, list[torch.Tensor], str]


def life(number: int, workers: int, family: str, folder: Path, file: str = "{}.pt", options: Any = None) -> Life:
    """Resume from `file` if it exists, or else save on the way. Return the first iteration, the weights and the log."""
    options = dict(options or {})
    port, loads_late = options.pop("port", 0), options.pop("loads_late", False)
    membership, path = join(number, workers, port, run=f"run{port}") if port else None, folder / file.format(number)
    with logged() as lines:
        training = Training(family, membership, int(path.exists()), checkpoint=None if loads_late else path, **options)
        if loads_late:
            training.load(path)
        relaxed, first = training.relaxed, training.relaxed.iterations
        while (t := relaxed.iterations) < END:
            training.step(t, math.inf if "scaler" in options and t == 3 else 1.0)
            if not first and relaxed.iterations == SAVED:
                training.save(folder / f"{number}.pt")
    relaxed.detach()
    return first, loops.weights(training.model), "\n".join(lines)


def mean_weights(lives: list[Life]) -> list[torch.Tensor]:
    return [sum(each) / len(lives) for each in zip(*(weights for _, weights, _ in lives), strict=True)]


@pytest.mark.parametrize(("family", "loads_late"), one_in(2, pairs(SYNCHRONOUS, [False, True])))
def test_ranks_that_each_save_resume_with_the_same_bits(
    pool: Pool, tmp_path: Path, family: str, loads_late: bool
) -> None:
    whole, resumed = (pool.run(life, 2, family, tmp_path, "{}.pt", {"loads_late": loads_late}) for _ in range(2))
    for (_, expected, _), (first, weights, _) in zip(whole, resumed, strict=True):
        assert first == SAVED
        loops.same(weights, expected)
    assert "step 9: the plan resumes from each rank's own state" in resumed[0][2]


def test_a_step_that_a_scaler_skips_counts(pool: Pool, tmp_path: Path) -> None:
    options = {"scaler": torch.amp.GradScaler("cpu", init_scale=8.0, growth_interval=7)}
    whole, resumed = (pool.run(life, 2, "compressed", tmp_path, "{}.pt", options) for _ in range(2))
    assert resumed[0][0] == SAVED
    loops.same(resumed[0][1], whole[0][1])


@pytest.mark.parametrize(("family", "workers"), one_in(2, pairs(FAMILIES, some_of([2, 3, 1], 2))))
def test_any_number_of_ranks_resumes_from_the_file_of_rank_0(
    pool: Pool, tmp_path: Path, family: str, workers: int
) -> None:
    whole, resumed = pool.run(life, 2, family, tmp_path), pool.run(life, workers, family, tmp_path, "0.pt")
    assert [first for first, _, _ in resumed] == [SAVED] * workers
    loops.close(mean_weights(resumed), mean_weights(whole), 0.2)
    if family != "asynchronous":
        assert ("starts anew" if family == "gossip" else "from the loaded state") in resumed[0][2], resumed[0][2]
    if loops.plan(FAMILIES[family]).manifest.keeps_replicas_equal:
        loops.same(resumed[0][1], resumed[-1][1])


def test_asynchronous_workers_save_alone_and_resume(pool: Pool, tmp_path: Path) -> None:
    whole, resumed = (pool.run(life, 2, "asynchronous", tmp_path) for _ in range(2))
    assert [first for first, _, _ in resumed] == [SAVED] * 2
    loops.close(mean_weights(resumed), mean_weights(whole), 0.1)


def test_the_checkpoint_of_another_spec_starts_the_plan_anew(pool: Pool, tmp_path: Path) -> None:
    pool.run(life, 2, "compressed", tmp_path)
    (first, weights, log), (_, others, _) = pool.run(life, 2, "exact", tmp_path)
    assert first == SAVED and "starts anew from the weights in the model, since the spec's settings differ" in log
    loops.same(weights, others)


def test_the_file_needs_no_relaxc(pool: Pool, tmp_path: Path) -> None:
    pool.run(life, 2, "streaming", tmp_path)
    with zipfile.ZipFile(tmp_path / "0.pt") as archive:
        pickled = archive.read(next(name for name in archive.namelist() if name.endswith("data.pkl")))
    modules = {argument.split()[0] for code, argument, _ in pickletools.genops(pickled) if code.name == "GLOBAL"}
    assert {module.partition(".")[0] for module in modules} == {"torch", "collections"}
    state = torch.load(tmp_path / "0.pt", weights_only=True)[1]
    torch.optim.Optimizer.load_state_dict.__wrapped__(torch.optim.AdamW(loops.mlp().parameters()), state)


# --- members


@pytest.mark.parametrize("family", some_of(FAMILIES, "delayed", "streaming"))
def test_members_resume(pool: Pool, tmp_path: Path, family: str) -> None:
    whole, resumed = (pool.run(life, 2, family, tmp_path, "{}.pt", {"port": free_port()}) for _ in range(2))
    assert min(first for first, _, _ in resumed) == SAVED, "a member may skip iterations while it receives the state"
    loops.close(mean_weights(resumed), mean_weights(whole), 0.1)


def restarted(number: int, workers: int, port: int, folder: Path) -> tuple[int, int, list[torch.Tensor]]:
    """The store knows a run whose workers were all lost. Only one of the new workers has a file."""
    membership = join(number, workers, port)
    membership.store.set("iteration", "11")
    training = Training("diloco", membership, seed=number, checkpoint=folder / ("1.pt" if number else "none"))
    while (t := training.relaxed.iterations) < END:
        training.step(t)
    steps = training.relaxed.stats()["steps"]
    training.relaxed.detach()
    return steps, training.scheduler.last_epoch, loops.weights(training.model)


def test_one_file_continues_a_run_whose_members_were_all_lost(pool: Pool, tmp_path: Path) -> None:
    expected = mean_weights(pool.run(life, 2, "diloco", tmp_path))
    (*counts, weights), (*other_counts, other_weights) = pool.run(restarted, 2, free_port(), tmp_path)
    assert max(counts, other_counts) == [END - SAVED, END], "the receiver may skip iterations"
    loops.close(weights, expected, 0.05)
    loops.close(other_weights, expected, 0.05)


# --- scripts with the wrapper


class Script:
    """A model in the wrapper, with an AdamW for each of `parts` of its parameters."""

    def __init__(self, spec: str, parts: int = 1, seed: int = 0) -> None:
        self.model = relaxc.DistributedDataParallel(loops.mlp(seed), spec=loops.plan(spec), advise=False)
        parameters = list(self.model.parameters())
        self.optimizers = [torch.optim.AdamW(parameters[part::parts], lr=0.01) for part in range(parts)]

    def train(self, first: int, end: int, factor: float = 1.0) -> list[torch.Tensor]:
        for t in range(first, end):
            self.model.zero_grad()
            (factor * loops.loss(self.model, loops.batch(dist.get_rank(), t))).backward()
            for optimizer in self.optimizers:
                optimizer.step()
        return loops.weights(self.model)

    def snapshot(self) -> list[Any]:
        return copy.deepcopy([item.state_dict() for item in (self.model, *self.optimizers)])

    def load(self, snapshot: list[Any]) -> None:
        for item, state in zip((self.model, *self.optimizers), copy.deepcopy(snapshot), strict=True):
            item.load_state_dict(state)


def from_rank_0(value: Any) -> Any:
    dist.broadcast_object_list(values := [value])
    return values[0]


def roll_back(_rank: int, _workers: int, family: str, parts: int) -> None:
    script = Script(FAMILIES[family], parts)
    script.train(0, SAVED)
    snapshot = script.snapshot()
    script.load(snapshot)
    wanted = script.train(SAVED, END)
    for spike in (1, 6):  # within a round, and over more than one round
        script.load(snapshot)
        script.train(SAVED, SAVED + spike, factor=-100)
        script.load(snapshot)
        loops.same(script.train(SAVED, END), wanted)
    script.model.detach()
    script = Script(FAMILIES[family], parts, seed=1)
    script.load([from_rank_0(snapshot[0]), *snapshot[1:]])  # nanochat saves the model only on rank 0
    for optimizer in script.optimizers:  # as accelerate's prepare() does
        optimizer.load_state_dict(optimizer.state_dict())
    loops.same(script.train(SAVED, END), wanted)
    script.model.detach()


@pytest.mark.parametrize(("family", "parts"), one_in(2, pairs(one_in(2, SYNCHRONOUS), [1, 2])))
def test_a_copy_in_memory_rolls_a_run_back(pool: Pool, family: str, parts: int) -> None:
    pool.run(roll_back, 2, family, parts)


def resume_with(script: Script, spec: str, snapshot: list[Any]) -> Script:
    script.model.detach()
    resumed = Script(spec, len(script.optimizers), seed=1)
    resumed.load(snapshot)
    return resumed


def with_each_model(_rank: int, _workers: int, spec: str) -> None:
    script = Script(spec)
    script.train(0, SAVED)
    snapshot, wanted = script.snapshot(), script.train(SAVED, END)
    for model in (snapshot[0], from_rank_0(snapshot[0])):
        script = resume_with(script, spec, [model, *snapshot[1:]])
        loops.same(script.train(SAVED, END), wanted)
    script.model.detach()


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["relax updates { every = 4 }", "late_updates"])
def test_a_rank_resumes_with_the_same_bits_from_its_own_model_or_the_model_of_rank_0(pool: Pool, spec: str) -> None:
    pool.run(with_each_model, 2, spec)


def after_an_evaluation(rank: int, _workers: int, spec: str, ranks: list[int]) -> None:
    """Some `ranks` evaluate with gradients before the save."""
    script = Script(spec)
    script.train(0, SAVED)
    if rank in ranks:
        script.model(loops.batch(9, 0)[0])
    snapshot, wanted = script.snapshot(), script.train(SAVED, END)
    script.load(snapshot)
    loops.same(script.train(SAVED, END), wanted)
    script = resume_with(script, spec, [from_rank_0(snapshot[0]), *snapshot[1:]])
    loops.same(script.train(SAVED, END), wanted)
    script.model.detach()


@pytest.mark.parametrize(
    ("family", "ranks"),
    pairs(some_of(["compressed", "delayed", "local", "diloco", "streaming"], "compressed", "diloco"), [[0], [0, 1]]),
)
def test_a_save_after_an_evaluation_with_gradients_has_the_state(pool: Pool, family: str, ranks: list[int]) -> None:
    pool.run(after_an_evaluation, 2, FAMILIES[family], ranks)


def with_own_load(_rank: int, _workers: int) -> None:
    class OwnLoad(torch.optim.SGD):
        def load_state_dict(self, state: dict[str, Any]) -> None:
            self.param_groups[0]["lr"] = state["param_groups"][0]["lr"]

    def start(seed: int) -> Script:
        script = Script(FAMILIES["diloco"], seed=seed)
        script.optimizers = [OwnLoad(script.model.parameters(), 0.1)]
        return script

    script = start(0)
    script.train(0, SAVED)
    snapshot, wanted = script.snapshot(), script.train(SAVED, END)
    script.model.detach()
    script = start(1)
    script.load(snapshot)
    loops.same(script.train(SAVED, END), wanted)
    script.model.detach()


def test_an_optimizer_whose_load_skips_the_base_class_resumes(pool: Pool) -> None:
    pool.run(with_own_load, 2)


def with_a_change_after_the_load(_rank: int, _workers: int) -> list[str]:
    """A schedule-free optimizer changes the weights in its `train()`."""
    script = Script(FAMILIES["diloco"])
    script.train(0, SAVED)
    script = resume_with(script, FAMILIES["diloco"], script.snapshot())
    for parameter in script.model.parameters():
        parameter.data.add_(0.001)
    with logged() as lines:
        script.train(SAVED, END)
    script.model.detach()
    return lines


def test_the_log_says_that_a_change_after_the_load_drops_the_state(pool: Pool) -> None:
    assert any("the model had other weights" in line for line in pool.run(with_a_change_after_the_load, 2)[0])


def without_entry(_rank: int, _workers: int, family: str) -> None:
    """torch's helpers drop the entry. The spike must be gone, although the weights are loaded in place."""
    results = []
    for factor in (1, -100):
        script = Script(FAMILIES[family])
        script.train(0, SAVED)
        weights, moments = copy.deepcopy(get_state_dict(script.model, script.optimizers))
        script.train(SAVED, SAVED + 1, factor)
        for name, tensor in script.model.module.state_dict().items():
            tensor.copy_(weights[name])
        set_optimizer_state_dict(script.model, script.optimizers, moments)
        results.append(script.train(SAVED, END))
        script.model.detach()
    loops.same(*results)


@pytest.mark.parametrize("family", one_in(2, ["delayed", "diloco", "streaming"]))
def test_an_optimizer_without_the_entry_restarts_from_the_weights(pool: Pool, family: str) -> None:
    pool.run(without_entry, 2, family)


def other_weights(_rank: int, _workers: int) -> str:
    script = Script(FAMILIES["streaming"])
    script.train(0, SAVED)
    _, state = script.snapshot()
    script.model.detach()
    script = Script(FAMILIES["streaming"], seed=1)
    script.optimizers[0].load_state_dict(state)
    with logged() as lines:
        loops.close(script.train(0, 1), loops.weights(loops.mlp(1)), 0.05)
    script.model.detach()
    return "\n".join(lines)


def test_the_state_is_dropped_if_the_model_holds_other_weights(pool: Pool) -> None:
    assert "the model had other weights when the plan's state was saved" in pool.run(other_weights, 2)[0]


def alone(rank: int, _workers: int, family: str) -> None:
    """Rank 0 alone saves after each step."""
    undisturbed, script = Script(FAMILIES[family]), Script(FAMILIES[family])
    for t in range(SAVED):
        script.train(t, t + 1)
        if rank == 0:
            script.snapshot()
    found = loops.weights(script.model)
    if family != "asynchronous":
        loops.same(found, undisturbed.train(0, SAVED))
    for each in (undisturbed, script):
        each.model.detach()


@pytest.mark.parametrize("family", some_of(FAMILIES, "delayed", "gossip", "asynchronous"))
def test_one_rank_saves_alone(pool: Pool, family: str) -> None:
    pool.run(alone, 2, family)


def rank_0_goes_back(rank: int, workers: int, family: str) -> None:
    script = Script(FAMILIES[family])
    script.train(0, 3)
    snapshot = script.snapshot()
    script.train(3, 5)
    if rank == 0:
        script.model.load_state_dict(snapshot[0])
    for parameter in script.model.parameters():
        dist.broadcast(parameter.detach(), 0)
    loops.same(*loops.everywhere(script.train(3, 6), workers))
    assert script.model.relaxed.iterations == 8
    script.load(snapshot)
    script.train(3, 4)
    assert script.model.relaxed.iterations == 4
    script.model.detach()


@pytest.mark.parametrize("family", ["exact", "compressed"])
def test_rank_0_alone_loads_the_model_and_broadcasts_if_the_plan_only_rounds(pool: Pool, family: str) -> None:
    pool.run(rank_0_goes_back, 2, family)


def incomplete(rank: int, _workers: int) -> None:
    script = Script(FAMILIES["delayed"])
    (optimizer,) = script.optimizers

    def has_state(state: Any) -> bool:
        return "state" in copy.deepcopy(state)["relaxc"].value

    assert "relaxc" not in optimizer.state_dict()
    with patch(
        "relaxc.worker.checkpoint_saving.snapshot_keeping_exchanges",
        side_effect=AssertionError("the state is read only for a copy"),
    ):
        script.train(0, 2)
        stale = optimizer.state_dict()
    script.train(2, 3)
    assert has_state(optimizer.state_dict()) and not has_state(stale)
    with ThreadPoolExecutor(1) as thread:
        assert not thread.submit(has_state, optimizer.state_dict()).result()
        assert not thread.submit(lambda: has_state(optimizer.state_dict())).result()
    if (child := os.fork()) == 0:
        os._exit(has_state(optimizer.state_dict()))
    assert os.waitpid(child, 0)[1] == 0
    with patch(
        "relaxc.worker.checkpoint_saving.snapshot_keeping_exchanges", side_effect=RuntimeError("the device has failed")
    ):
        assert not has_state(optimizer.state_dict())
    assert "relaxc" not in copy.deepcopy(optimizer).state_dict()
    loops.backward(script.model, rank, 3)
    assert not has_state(optimizer.state_dict())
    optimizer.step()
    script.model.detach()
    assert "relaxc" not in optimizer.state_dict()


def test_saving_never_raises_and_costs_nothing_until_a_copy_is_made(pool: Pool) -> None:
    pool.run(incomplete, 2)


def with_distributed_checkpoint(_rank: int, _workers: int, family: str, folder: Path) -> str:
    """The script passes its optimizer to torch.distributed.checkpoint, which keeps the entry of one rank."""
    script = Script(FAMILIES[family])
    objects = {"model": script.model, "optimizer": script.optimizers[0]}
    script.train(0, SAVED)
    dcp.async_save(objects, checkpoint_id=folder).result()
    wanted = script.train(SAVED, END + 1)
    dcp.load(objects, checkpoint_id=folder)
    with logged() as lines:
        loops.close(script.train(SAVED, END + 1), wanted, 0.1)
    script.model.detach()
    return "\n".join(lines)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["delayed", "streaming"])
def test_torch_distributed_checkpoint_saves_the_entry_as_one_value(pool: Pool, tmp_path: Path, family: str) -> None:
    """With local steps, the weights and relaxc's state both come from the first replica, so they are consistent."""
    assert "step 9: the plan resumes" in pool.run(with_distributed_checkpoint, 2, family, tmp_path)[0]


def with_zero(_rank: int, _workers: int) -> str:
    def start() -> Script:
        script = Script(FAMILIES["compressed"])
        script.optimizers = [ZeroRedundancyOptimizer(script.model.parameters(), torch.optim.AdamW, lr=0.01)]
        return script

    script, file = start(), io.BytesIO()
    script.train(0, SAVED)
    script.optimizers[0].consolidate_state_dict()
    if dist.get_rank() == 0:
        torch.save(script.snapshot(), file)
    wanted = script.train(SAVED, END)
    script.model.detach()
    script = start()
    script.load(torch.load(io.BytesIO(from_rank_0(file.getvalue())), weights_only=True))
    with logged() as lines:
        loops.close(script.train(SAVED, END), wanted, 0.02)
    script.model.detach()
    return "\n".join(lines)


@pytest.mark.slow
def test_zero_redundancy_optimizer_carries_the_state(pool: Pool) -> None:
    assert "step 9: the plan resumes" in pool.run(with_zero, 2)[0]
