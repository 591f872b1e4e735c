"""A resume from the ranks' own checkpoints sends no weights, and any other start still gets those of rank 0."""

import copy
from pathlib import Path
from typing import Any

import loops
import pytest
import torch
from cases import pairs, some_of
from checkpoint_guide import recipe_with
from families import FAMILIES
from pool import Pool
from pretended_hosts import on_host
from torch import nn

import relaxc

SPECS = FAMILIES | {name: name for name in ("late_signs", "late_updates")}
WIDTH, SAVED, END = 20_000, 9, 14
MODEL_BYTES = 4 * 12 * WIDTH
ORDERS = ("wrap model optimizer", "model wrap optimizer", "model optimizer wrap", "model optimizer attach")


def written_bytes() -> int:
    """Return what this process has written, to Gloo's sockets above all."""
    return int(Path("/proc/self/io").read_text().split("wchar:")[1].split()[0])


class Script:
    def __init__(self, spec: str, order: str, saved: dict[str, Any] | None = None) -> None:
        self.model = self.called = loops.mlp(width=WIDTH)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-4)
        for action in order.split():
            if action == "wrap":
                wrapper = relaxc.DistributedDataParallel(self.model, spec=loops.plan(spec), init_sync=not saved)
                self.attached = self.called = wrapper
            elif action == "attach":
                self.attached = loops.plan(spec).attach(self.model, self.optimizer)
            elif saved:
                getattr(self, action).load_state_dict(copy.deepcopy(saved[action]))

    def train(self, rank: int, first: int, end: int) -> list[torch.Tensor]:
        for step in range(first, end):
            loops.step(self.called, self.optimizer, rank, step)
        return loops.weights(self.model)

    def checkpoint(self) -> dict[str, Any]:
        return copy.deepcopy({"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()})


def resume(rank: int, workers: int, family: str, order: str, hosts: str) -> int:
    """Return the bytes from the script's start to its first forward pass. Each host has the file of its lowest rank."""
    with on_host(hosts, rank):
        script = Script(SPECS[family], order)
        script.train(rank, 0, SAVED)
        (saved,) = loops.everywhere([script.checkpoint()], workers)[hosts.index(hosts[rank])]
        expected = script.train(rank, SAVED, END)
        script.attached.detach()
        before = written_bytes()
        script = Script(SPECS[family], order, saved)
        script.called(loops.batch(rank, 0)[0])
        sent = written_bytes() - before
        weights = script.train(rank, SAVED, END)
        script.attached.detach()
    if family != "asynchronous":
        loops.same(weights, expected)
    return sent


@pytest.mark.parametrize(("family", "order"), pairs(SPECS, ORDERS[1:] + ORDERS[:1]))
def test_a_resume_sends_no_weights(pool: Pool, family: str, order: str) -> None:
    # The control messages have about 60 kB. Gossip also sends 8-bit weights in the forward pass.
    assert max(pool.run(resume, 2, family, order, "ab")) < MODEL_BYTES * (0.4 if family == "gossip" else 0.1)


@pytest.mark.slow
@pytest.mark.parametrize("family", some_of(sorted(SPECS.keys() - {"compressed", "asynchronous"}), "late_signs"))
def test_the_file_of_its_lowest_rank_serves_a_whole_host(pool: Pool, family: str) -> None:
    sent = pool.run(resume, 4, family, "model wrap optimizer", "aabb")
    assert family == "gossip" or max(sent) < MODEL_BYTES * 0.3


def with_the_recipe(rank: int, _workers: int, folder: Path) -> int:
    """Train twice with the guide's recipe, and return the bytes of the second start."""
    expected = Script("late_signs", "wrap")
    expected.train(rank, 0, END)
    expected.attached.detach()
    for first, end in (0, SAVED), (SAVED, END):
        script, file, before = Script("late_signs", ""), folder / f"{rank}.pt", written_bytes()
        names = {"torch": torch, "relaxc": relaxc, "checkpoint": file, "spec": loops.plan("late_signs")} | vars(script)
        exec(recipe_with("init_sync=not resumes"), names)
        script.called = names["model"]
        script.called(loops.batch(rank, 0)[0])
        sent, weights = written_bytes() - before, script.train(rank, first, end)
        torch.save(script.checkpoint(), file)
        script.called.detach()
    loops.same(weights, loops.weights(expected.model))
    return sent


def test_the_recipe_of_the_guide_resumes_exactly_and_sends_no_weights(pool: Pool, tmp_path: Path) -> None:
    assert max(pool.run(with_the_recipe, 2, tmp_path)) < MODEL_BYTES * 0.1


def restart(rank: int, workers: int, order: str, spec: str) -> None:
    script = Script(SPECS["diloco"], order)
    script.train(rank, 0, SAVED)
    saved, of_rank_0 = script.checkpoint(), loops.everywhere(loops.weights(script.model), workers)[0]
    script.attached.detach()
    script = Script(SPECS[spec], order, saved)
    script.called(loops.batch(rank, 0)[0])
    loops.same(loops.weights(script.model), of_rank_0)
    script.attached.detach()


@pytest.mark.parametrize(
    ("order", "spec"), [("model wrap", "diloco"), ("model wrap optimizer", "local"), (ORDERS[-1], "local")]
)
def test_a_plan_that_does_not_resume_starts_from_the_weights_of_rank_0(pool: Pool, order: str, spec: str) -> None:
    pool.run(restart, 2, order, spec)


def wrap(rank: int, workers: int, start: str) -> None:
    model = loops.mlp(seed=rank if start == "random" else 0)
    torch.default_generator.manual_seed(rank)
    if start == "new head":
        model[-1].reset_parameters()
    elif start == "new row":
        nn.init.normal_(model[0].weight[-1], std=0.01)
    elif start == "only rank 0 has loaded" and rank:
        nn.utils.vector_to_parameters(torch.zeros(1000), model.parameters())
    elif start == "only rank 0 has the fine-tuned model" and rank == 0:
        loops.step(model, loops.sgd(model), rank, 0)
    spec = loops.plan(SPECS["diloco"])
    expected = loops.everywhere(loops.weights(model), workers)[0]
    loops.same(loops.weights(relaxc.DistributedDataParallel(model, spec=spec)), expected)


@pytest.mark.parametrize(
    "start", ["random", "new head", "new row", "only rank 0 has loaded", "only rank 0 has the fine-tuned model"]
)
def test_a_script_may_copy_the_initial_weights_right_after_wrapping(pool: Pool, start: str) -> None:
    pool.run(wrap, 2, start)


def without_an_optimizer(rank: int, workers: int) -> None:
    model = loops.mlp()
    for weight in model.parameters():
        weight.data *= 1 + rank / 100
    wrapper = relaxc.DistributedDataParallel(model, spec=loops.plan(SPECS["diloco"]))
    for step in range(2):
        model.zero_grad()
        loops.backward(wrapper, rank, step)
        for weight in model.parameters():
            weight.data -= 0.1 * weight.grad
        loops.same(*loops.everywhere(loops.weights(model), workers))


def test_a_loop_that_never_attaches_its_plan_gets_equal_weights(pool: Pool) -> None:
    pool.run(without_an_optimizer, 2)
