"""A run takes the roles of the run that it resumes, since they decide which statement applies."""

import copy
from pathlib import Path
from typing import Any

import loops
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from cases import pairs, some_of
from families import FAMILIES
from log_lines import logged, warned
from pool import Pool
from same_members import end_view, same_members
from torch import nn
from trace_orders import without_trace

import relaxc

pytestmark = pytest.mark.slow

SAVED, END = 5, 10
SPECS = {family: f"relax gradients for output {{ compress = 8bit }}\n{spec}" for family, spec in FAMILIES.items()}
SPECS |= {name: name for name in ("late_updates", "dion")}
TOKENS = torch.arange(16)
TAKES_ROLES = "the plan takes the roles of the parameters from the loaded state"


class HeadFirst(nn.Module):
    """Without a trace, `hidden` counts as the output layer. Only the trace shows that `mixer` is stored transposed."""

    def __init__(self) -> None:
        super().__init__()
        self.mixer = nn.Parameter(torch.eye(8))
        self.head, self.embedding, self.hidden = nn.Linear(8, 256), nn.Embedding(256, 8), nn.Linear(8, 8)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.head(self.hidden(self.embedding(tokens) @ self.mixer).tanh())


class Script:
    def __init__(self, spec: str, is_traced: bool, **options: Any) -> None:
        torch.default_generator.manual_seed(0)
        plan = loops.plan(SPECS.get(spec, spec))
        self.model = relaxc.DistributedDataParallel(HeadFirst(), spec=plan, advise=False, **options)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
        self._is_traced = is_traced

    def train(self, first: int, end: int) -> list[torch.Tensor]:
        with without_trace(not self._is_traced):
            for t in range(first, end):
                tokens = TOKENS + 16 * dist.get_rank() + t
                self.optimizer.zero_grad()
                nn.functional.cross_entropy(self.model(tokens), tokens).backward()
                self.optimizer.step()
        return loops.weights(self.model)

    def snapshot(self) -> list[Any]:
        return copy.deepcopy([self.model.state_dict(), self.optimizer.state_dict()])

    def load(self, snapshot: list[Any]) -> None:
        self.model.load_state_dict(snapshot[0])
        self.optimizer.load_state_dict(snapshot[1])

    @property
    def output(self) -> str:
        (name,) = (p.name for p in self.model.relaxed._worker.parameters.parameters if "output" in p.roles)
        return name


def resumed(rank: int, _workers: int, spec: str, way: str, is_traced: bool, folder: Path) -> str:
    whole, key = Script(spec, is_traced=True), f"relaxed{rank}"
    whole.train(0, SAVED)
    dcp.save({"model": whole.model.state_dict(), key: (whole.model.relaxed.state_dict(),)}, checkpoint_id=folder)
    snapshot, wanted = whole.snapshot(), whole.train(SAVED, END)
    whole.model.detach()
    script = Script(spec, is_traced)
    with logged() as lines, warned() as warnings:
        if way == "as in the guide":
            state = {"model": script.model.state_dict(), key: None}
            dcp.load(state, checkpoint_id=folder)
            script.model.load_state_dict(state["model"])
            script.model.relaxed.load_state_dict(state[key][0])
        else:
            if way == "optimizer after attach":
                script.model.attach()
            script.load(snapshot)
        found = script.train(SAVED, END)
    assert not [text for text in warnings if "had to guess" in text]
    if spec != "asynchronous":
        loops.same(found, wanted)
    script.optimizer = torch.optim.SGD(script.model.parameters(), lr=0.1)
    script.train(END, END + 1)
    assert script.output == "head.weight", "the roles outlast a new optimizer"
    script.model.detach()
    return "\n".join(lines)


@pytest.mark.parametrize("is_traced", [True, False])
@pytest.mark.parametrize(
    ("spec", "way"), pairs(SPECS, ["optimizer after attach", "optimizer before attach", "as in the guide"])
)
def test_a_run_resumes_with_the_same_bits(pool: Pool, tmp_path: Path, spec: str, way: str, is_traced: bool) -> None:
    log = pool.run(resumed, 2, spec, way, is_traced, tmp_path)[0]
    assert "starts anew" not in log and (TAKES_ROLES in log) == (way != "optimizer before attach"), log


def resumed_with_trace(_rank: int, _workers: int, spec: str) -> str:
    guessing = Script(spec, is_traced=False)
    guessing.train(0, SAVED)
    snapshot = guessing.snapshot()
    guessing.model.detach()
    script = Script(spec, is_traced=True, sample=TOKENS)
    script.load(snapshot)
    with logged() as lines:
        script.train(SAVED, END)
    assert script.output == "head.weight"
    script.model.detach()
    return "\n".join(lines)


@pytest.mark.parametrize(
    ("spec", "event"),
    [
        ("diloco", "since the state was saved when head.weight had other roles (none)"),
        ("dion", "since the state was saved when mixer had other roles (none)"),
        (FAMILIES["diloco"], "resumes from each rank's own state"),
    ],
)
def test_a_sample_overrides_the_saved_roles_and_restarts_only_if_they_matter(pool: Pool, spec: str, event: str) -> None:
    assert event in pool.run(resumed_with_trace, 2, spec)[0]


def resumed_from_a_guess(_rank: int, _workers: int) -> tuple[str, bool]:
    guessing = Script("diloco", is_traced=False)
    guessing.train(0, SAVED)
    snapshot = guessing.snapshot()
    guessing.model.detach()
    script = Script("diloco", is_traced=True)
    script.load(snapshot)
    with warned() as warnings:
        script.train(SAVED, END)
    output = script.output
    script.model.detach()
    return output, any("had to guess" in text for text in warnings)


def test_saved_roles_override_the_first_pass_with_a_warning(pool: Pool) -> None:
    assert pool.run(resumed_from_a_guess, 2)[0] == ("hidden.weight", True)


def only_one_has_loaded(rank: int, workers: int, spec: str) -> list[tuple[int, str]]:
    """Return the iterations and the output layer after some steps. Members then repeat this in another view."""
    whole = Script(spec, is_traced=True)
    whole.train(0, SAVED)
    snapshot = whole.snapshot()
    whole.model.detach()
    found = []
    with same_members(workers) as membership:
        script = Script(spec, is_traced=False, membership=membership)
        if rank == 1:
            script.load(snapshot)
        for end in (END, END + 4):
            while (t := script.model.relaxed.iterations) < end:
                script.train(t, t + 1)
            found.append((script.model.relaxed.stats()["steps"], script.output))
            end_view(membership)
        script.model.detach()
    return found


@pytest.mark.parametrize("spec", some_of(SPECS, "compressed", "streaming"))
def test_members_take_the_roles_of_the_donor(pool: Pool, spec: str) -> None:
    for (steps, first), (_, second) in pool.run(only_one_has_loaded, 2, spec):
        assert steps <= END - SAVED and first == second == "head.weight"


def with_an_unknown_scaler(_rank: int, _workers: int) -> None:
    """With the guessed roles, no parameter is delayed, and the plan needs no hook but those of the gradients."""
    spec = "relax gradients for output and rows >= 256 { delay = 1 }\nrelax gradients"
    whole = Script(spec, is_traced=True)
    whole.train(0, SAVED)
    state = whole.model.relaxed.state_dict()
    whole.model.detach()
    model = HeadFirst()
    optimizer, scaler = torch.optim.SGD(model.parameters(), lr=0.1), torch.amp.GradScaler("cpu")
    relaxed = loops.plan(spec).attach(model, optimizer)
    relaxed.load_state_dict(state)
    assert relaxed._worker.needs_every_step
    scaler.scale(model(TOKENS).sum()).backward()
    loops.refused("RX0432", lambda: scaler.step(optimizer))
    relaxed.detach()


def test_the_hooks_also_suit_a_statement_that_only_the_saved_roles_select(pool: Pool) -> None:
    pool.run(with_an_unknown_scaler, 2)
