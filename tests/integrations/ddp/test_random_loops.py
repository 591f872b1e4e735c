"""Random training loops give the wrapper the results that they give torch's DistributedDataParallel.

A loop is a list of events, which is drawn from a seed and obeys the contract of its spec. A failure prints
the seed and the events.
"""

import io
import random
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any

import loops
import pytest
import torch
from autotuning import FAST_LINK, SLOW_LINK, in_order
from cases import round_robin, short_or_full
from pool import Pool
from simulated_link import TORCH, Link, simulated_link
from torch import nn
from torch.nn.parallel import DistributedDataParallel as TorchDDP

import relaxc
from relaxc.model.training_objects import parameters_of

ITERATIONS = 6
FEATURES = 64
"""More than the passes of a loop, so that each pass has a feature of its own."""
IDLE_STEPS = 16
"""Steps without gradients, in which all delayed gradients arrive."""
STEPS_UNTIL_SKIP = 10
"""With local gradients, all ranks get the NaN of one rank within this many steps."""
DROPS = ("none", "zeros", "data")
LAYOUTS = {"one group": 1, "two groups": 1, "two optimizers": 2}
"""The ways to divide the parameters, each with its number of optimizers."""
Event = tuple[Any, ...]


@dataclass(frozen=True)
class Loop:
    """Each event has the name of a method of `Script`, and its arguments."""

    layout: str
    has_scaler: bool
    wrappers: int
    """With two wrappers, each head has its own."""
    has_hooks: bool
    tests_loss: bool
    """Whether a rank with local gradients also skips a step if its own loss isn't finite. It then skips alone."""
    events: list[Event]

    @property
    def overflows(self) -> bool:
        """Whether a GradScaler gets gradients that aren't finite."""
        return self.has_scaler and any(event[1:2] in {("overflow",), ("NaN on rank 1",)} for event in self.events)


def draw_loop(seed: int, spec: str) -> Loop:
    manifest = loops.plan(spec).manifest
    needs_steps = not manifest.only_compresses_gradients and spec not in LOCAL  # one step after each exchange
    draw = random.Random(seed)
    loop = Loop(
        layout=draw.choice(["one group", "two optimizers"]),
        has_scaler=draw.random() < 0.3,
        wrappers=draw.choice([1, 1, 2]),
        has_hooks=draw.random() < 0.5,
        tests_loss=seed % 2 == 1,
        events=[],
    )
    events = loop.events
    everyone = tuple(range(LAYOUTS[loop.layout]))
    # With a GradScaler, gradients that wait for a later step would have another loss scale.
    may_pause = manifest.only_compresses_gradients and not loop.has_scaler
    for _ in range(ITERATIONS):
        if not needs_steps and draw.random() < 0.25:  # a step that the script skips
            events += [("backward", "sync"), ("drop", everyone, draw.choice(DROPS))]
        events += draw_passes(draw, everyone, "no_sync" if needs_steps else "sync")
        events.append(("backward", "overflow" if loop.has_scaler and draw.random() < 0.3 else "sync"))
        stepping = (draw.choice(everyone),) if may_pause and draw.random() < 0.5 else everyone
        events += [("step", stepping), ("drop", stepping, draw.choice(DROPS))]
        events += draw_pause(draw)
        if stepping != everyone:
            continue
        if draw.random() < 0.15:
            events.append(("load",))
        is_damaged = (loop.has_scaler or not needs_steps) and draw.random() < 0.25
        if is_damaged:
            events += [("backward", "NaN on rank 1"), ("step", everyone), ("drop", everyone, "none")]
        if draw.random() < 0.25:
            events.append(("save_and_resume", draw.choice(["same objects", "new objects"])))
        if is_damaged:  # The step that the other ranks skip later must have no gradient.
            events.append(("idle", 1 if loop.has_scaler or loop.tests_loss else STEPS_UNTIL_SKIP))
        if draw.random() < 0.1:  # New optimizers restart the plan, which drops all that has not arrived.
            layout = draw.choice(list(LAYOUTS))
            events += [("idle", IDLE_STEPS), ("new_phase", layout)]
            everyone = tuple(range(LAYOUTS[layout]))
    events += [("backward", "sync"), ("step", everyone), ("drop", everyone, "none")]
    return loop


def draw_passes(draw: random.Random, everyone: tuple[int, ...], usual: str) -> Iterator[Event]:
    """Yield the passes before the last pass of an iteration. `usual` is the most frequent kind."""
    for _ in range(draw.choice([0, 0, 1, 2, 3])):
        if draw.random() < 0.3:
            yield ("compute_target",)
        kind = draw.choice([usual, usual, "no_sync", "module", "module on rank 0"])
        if kind == "module on rank 0":
            yield from [("backward", kind), ("drop", everyone, "none")]
        elif draw.random() < 0.2:  # zero_grad() between forward and backward
            yield "backward", kind, (everyone, draw.choice(DROPS))
        else:
            yield "backward", kind
        if draw.random() < 0.3:
            yield "drop", draw.choice([everyone, everyone[:1], everyone[-1:]]), draw.choice(DROPS)


def draw_pause(draw: random.Random) -> Iterator[Event]:
    """Yield the events between two iterations."""
    if draw.random() < 0.4:
        yield "evaluate", draw.choice(["all ranks", "rank 0"])
    if draw.random() < 0.3:
        yield "evaluate_average", draw.choice(["copy_", "data"])


class Heads(nn.Module):
    """Two layers side by side."""

    def __init__(self) -> None:
        super().__init__()
        self.heads = nn.ModuleList(nn.Linear(FEATURES, 2, bias=False) for _ in range(2))
        for parameter in self.parameters():
            nn.init.zeros_(parameter)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return torch.cat([head(x) for head in self.heads])


class Script:
    """Runs the events of a loop, with torch's wrapper if `spec` is None.

    Unless the loss is `curved`, the gradient of the first head is the input, and the second head has its negative.
    """

    def __init__(self, rank: int, loop: Loop, spec: str | None, curved: bool) -> None:
        self.rank = rank
        self.loop = loop
        self.spec = spec
        self.curved = curved
        self.passes = 0
        self.target: torch.Tensor | float = 1.0
        self.start(loop.layout)
        self.average = torch.zeros_like(self.weights())
        self.loaded = 0.0
        self.seen: list[torch.Tensor] = []
        """The weights and the outputs that the script has seen."""
        for name, *arguments in loop.events:
            getattr(self, name)(*arguments)

    def start(self, layout: str) -> None:
        """Create the objects of a new process."""
        self.module = Heads()
        parts = [self.module] if self.loop.wrappers == 1 else list(self.module.heads)
        self.wrappers: list[Any] = list(map(self._wrap, parts))
        self.scaler = torch.amp.GradScaler("cpu", init_scale=64.0, growth_interval=3, enabled=self.loop.has_scaler)
        self.new_phase(layout)
        if self.spec is not None:
            for wrapper in self.wrappers:  # The process also has the scalers of other scripts.
                wrapper.attach(scaler=self.scaler)

    def _wrap(self, module: nn.Module) -> nn.Module:
        if self.spec is None:
            return TorchDDP(module)
        return relaxc.DistributedDataParallel(module, spec=loops.plan(self.spec))

    def new_phase(self, layout: str) -> None:
        self.layout = layout
        parts = [self.module] if layout == "one group" else list(self.module.heads)
        groups = [{"params": list(part.parameters())} for part in parts]
        by_optimizer = [[group] for group in groups] if layout == "two optimizers" else [groups]
        self.optimizers = [torch.optim.SGD(own, lr=1.0, momentum=0.5 * self.curved) for own in by_optimizer]
        self.in_hooks: dict[torch.Tensor, torch.Tensor] = {}
        """By parameter, the value that a hook of the current step has seen."""
        if self.loop.has_hooks:
            for optimizer in self.optimizers:
                optimizer.register_step_post_hook(self._after_step)

    def _after_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        self.in_hooks.update({p: p.detach().clone() for p in parameters_of(optimizer)})

    def save_and_resume(self, where: str) -> None:
        """Each rank saves, makes a step that must leave no trace, and loads its file."""
        file = io.BytesIO()
        torch.save([item.state_dict() for item in (self.module, self.scaler, *self.optimizers)], file)
        # No pass uses the last feature. In automatic mode, a load keeps the residual of this step, which would join the
        # feature's next gradient, perhaps at a lower loss scale.
        self.scaler.scale(self.model(torch.eye(FEATURES)[-1]).sum()).backward()
        for optimizer in self.optimizers:
            self.scaler.step(optimizer)
            optimizer.zero_grad()
        self.scaler.update()
        self.in_hooks.clear()
        if where == "new objects":
            self.detach()
            self.start(self.layout)
        file.seek(0)
        states = torch.load(file, weights_only=True)
        for item, state in zip((self.module, self.scaler, *self.optimizers), states, strict=True):
            item.load_state_dict(state)

    def detach(self) -> None:
        if self.spec is not None:
            for wrapper in self.wrappers:
                wrapper.detach()

    def model(self, x: torch.Tensor) -> torch.Tensor:
        return torch.cat([wrapper(x) for wrapper in self.wrappers])

    def _input(self, kind: str) -> torch.Tensor:
        """The mean input of two workers is 1 in the feature of this pass. An idle or damaged batch has no feature."""
        x = torch.zeros(FEATURES)
        if kind == "NaN on rank 1" and self.rank == 1:
            x[0] = torch.nan
        elif kind not in {"NaN on rank 1", "idle"}:
            x[self.passes] = 0.5 + self.rank
            self.passes += 1
        if self.curved:
            x += torch.randn(FEATURES, generator=torch.Generator().manual_seed(2 * self.passes + self.rank)) / 8
        return x

    def backward(self, kind: str, drop: tuple[tuple[int, ...], str] | None = None) -> None:
        x = self._input(kind)
        if kind == "module on rank 0" and self.rank:
            return
        with ExitStack() as stack:
            for wrapper in self.wrappers if kind == "no_sync" else ():
                stack.enter_context(wrapper.no_sync())
            y = (self.module if kind.startswith("module") else self.model)(x)
            loss = (y - self.target).tanh().prod() if self.curved else y[:2].sum() - y[2:].sum()
            self.has_bad_loss = self.loop.tests_loss and self.spec in LOCAL and not loss.isfinite()
            if drop is not None:
                self.drop(*drop)
            self.scaler.scale(loss * (torch.inf if kind == "overflow" else 1)).backward()

    @torch.no_grad()
    def compute_target(self) -> None:
        """Feed a pass under no_grad() into the step."""
        self.target = 1 + self.model(torch.full([FEATURES], 1 / FEATURES))

    def drop(self, optimizers: tuple[int, ...], how: str) -> None:
        for optimizer in (self.optimizers[number] for number in optimizers):
            if how != "data":
                optimizer.zero_grad(set_to_none=how == "none")
            for parameter in parameters_of(optimizer):
                if how == "data" and parameter.grad is not None and parameter.grad.any():
                    parameter.grad.data.zero_()
                elif how == "data":  # limits.md: nothing shows that zeros were overwritten through `.data`
                    parameter.grad = None

    def step(self, numbers: tuple[int, ...]) -> None:
        """Clip by one norm, and step if it is finite."""
        optimizers = [self.optimizers[number] for number in numbers]
        for optimizer in optimizers:
            self.scaler.unscale_(optimizer)
        parameters = [p for optimizer in optimizers for p in parameters_of(optimizer)]
        norm = nn.utils.clip_grad_norm_(parameters, 0.25 if self.curved else 100.0)
        is_skipped = not self.loop.has_scaler and (self.has_bad_loss or not norm.isfinite())
        for optimizer in () if is_skipped else optimizers:
            self.scaler.step(optimizer)
        self.scaler.update()
        while self.in_hooks:
            assert torch.equal(*self.in_hooks.popitem()), "a hook has seen other weights than the loop"
        self.average.lerp_(self.weights(), 0.5)
        self.seen.append(self.weights())

    @torch.no_grad()
    def evaluate(self, where: str) -> None:
        if where == "all ranks":
            self.seen.append(self.model(torch.ones(FEATURES)))
        elif self.rank == 0:
            self.module(torch.ones(FEATURES))
            self.module.state_dict()

    def evaluate_average(self, how: str) -> None:
        trained = self.weights()
        self._write(self.average, how)
        self.evaluate("all ranks")
        self._write(trained, how)

    def load(self) -> None:
        self.loaded += 0.125
        self.module.load_state_dict({n: torch.full_like(p, self.loaded) for n, p in self.module.named_parameters()})

    @torch.no_grad()
    def _write(self, weights: torch.Tensor, how: str) -> None:
        for parameter, values in zip(self.module.parameters(), weights.chunk(2), strict=True):
            (parameter.data if how == "data" else parameter).copy_(values)

    def idle(self, steps: int) -> None:
        everyone = tuple(range(len(self.optimizers)))
        for _ in range(steps):
            self.backward("idle")
            self.step(everyone)
            self.drop(everyone, "none")

    def weights(self) -> torch.Tensor:
        return torch.cat(loops.weights(self.module))


def flat(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    return torch.cat([tensor.flatten() for tensor in tensors])


def same_bits(rank: int, _workers: int, seed: int) -> None:
    loop = draw_loop(seed, "allreduce")
    wanted, found = Script(rank, loop, None, curved=True), Script(rank, loop, "allreduce", curved=True)
    assert torch.equal(flat(found.seen), flat(wanted.seen)), (seed, loop)
    found.detach()


@pytest.mark.parametrize("seed", range(short_or_full(4, 100)))
def test_allreduce_has_the_bits_of_ddp(pool: Pool, seed: int) -> None:
    pool.run(same_bits, 2, seed)


def applied_once(rank: int, workers: int, spec: str, seed: int) -> None:
    try:
        compare_updates(rank, workers, spec, draw_loop(seed, spec))
    except Exception as error:
        error.add_note(f"The seed is {seed}.")
        raise


def compare_updates(rank: int, workers: int, spec: str, loop: Loop) -> None:
    wanted, found = Script(rank, loop, None, curved=False), Script(rank, loop, spec, curved=False)
    found.idle(IDLE_STEPS)
    found.detach()
    updates, counts = found.loaded - found.weights(), wanted.loaded - wanted.weights()
    length = updates[0, found.passes - 1]  # the last pass counts once; a spec may lengthen all updates
    assert length > 0.75 and (updates / length - counts).abs().max() < 0.25, (loop, updates / length - counts)
    if loops.plan(spec).manifest.keeps_replicas_equal:
        assert torch.equal(*map(flat, loops.everywhere(found.seen, workers))), loop


ROUNDS = "relax updates { every = 2, delay = 1, compress = 4bit, momentum = 0, rate = 1 }"
"""A rising momentum would give each round another length."""
LOCAL = ["late_updates", ROUNDS]
APPLIED_ONCE = ["four_bits", "compress=4bit,delay=1", *LOCAL]


@pytest.mark.parametrize(("seed", "spec"), round_robin(range(short_or_full(4, 120)), APPLIED_ONCE))
def test_each_gradient_is_applied_as_with_ddp(pool: Pool, seed: int, spec: str) -> None:
    pool.run(applied_once, 2, spec, seed)


PARTLY_LATE = loops.partly_late("heads.0.*")


@pytest.mark.slow
@pytest.mark.parametrize("seed", [seed for seed in range(30) if not draw_loop(seed, PARTLY_LATE).overflows])
def test_each_gradient_is_applied_as_with_ddp_if_only_one_head_has_a_delay(pool: Pool, seed: int) -> None:
    """An overflow skips a second step with such a spec (language.md), so loops with an overflow are left out."""
    pool.run(applied_once, 2, PARTLY_LATE, seed)


# --- automatic mode

DDP_OPTIONS: dict[str, dict[str, bool]] = {
    "plain": {},
    "bucket views": {"gradient_as_bucket_view": True},
    "static graph": {"static_graph": True},
    "unused parameters": {"find_unused_parameters": True},
    "join": {},
}


class AutotunedScript(Script):
    """Runs a loop with one of DDP_OPTIONS. Without a `link` it has torch's wrapper, and otherwise it autotunes."""

    def __init__(self, rank: int, loop: Loop, kind: str, link: Link | None) -> None:
        self.kind, self.link, self.plans = kind, link, [TORCH]
        super().__init__(rank, loop, None, curved=False)

    def _wrap(self, module: nn.Module) -> nn.Module:
        wrap = TorchDDP if self.link is None else relaxc.DistributedDataParallel
        return wrap(WithSpare(module) if self.kind == "unused parameters" else module, **DDP_OPTIONS[self.kind])

    def start(self, layout: str) -> None:
        """The first pass of a static graph must exchange."""
        super().start(layout)
        self.model(torch.zeros(FEATURES)).sum().backward()
        self.module.zero_grad()

    def backward(self, kind: str, drop: tuple[tuple[int, ...], str] | None = None) -> None:
        super().backward(kind, drop)
        self.plans.append(TORCH if self.link is None else self.link.plan)

    def uneven(self, steps: int) -> None:
        """Only rank 0 has batches."""
        inputs = [4 * self._input("sync") for _ in range(steps)]
        for wrapper in self.wrappers:
            with wrapper.join():
                for x in inputs if self.rank == 0 else ():
                    wrapper(x).sum().backward()
                    torch.optim.SGD(wrapper.parameters(), lr=1.0).step()
                    wrapper.zero_grad()


class WithSpare(nn.Module):
    """Has a parameter that no rank uses, and a parameter that only rank 0 uses."""

    def __init__(self, module: nn.Module) -> None:
        super().__init__()
        self.inner, self.unused, self.of_rank_0 = module, nn.Parameter(torch.zeros(1)), nn.Parameter(torch.zeros(1))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.of_rank_0.grad = None
        return self.inner(x) + (0 if torch.distributed.get_rank() else self.of_rank_0)


def across_switches(rank: int, workers: int, kind: str, seed: int) -> None:
    """With an even seed, the plan fails its trial within the loop. Otherwise the link recovers after the loop."""
    loop = draw_loop(seed, "four_bits")
    events = [("idle", seed % 4)]
    for event in loop.events:
        events += [event, ("uneven", 2)] if kind == "join" and event[0] == "evaluate_average" else [event]
    loop = replace(loop, events=[*events, *[("uneven", 3)] * (kind == "join"), ("idle", IDLE_STEPS)])
    with simulated_link("ab", SLOW_LINK, computing={} if seed % 2 else {"four_bits": 2 * SLOW_LINK}) as link:
        wanted, found = AutotunedScript(rank, loop, kind, None), AutotunedScript(rank, loop, kind, link)
        link.wait = FAST_LINK
        found.idle(2 * IDLE_STEPS)
    assert in_order(found.plans)[:3] == [TORCH, "four_bits", TORCH], (seed, link.lines)
    assert not any("since" in line for line in link.lines), (seed, link.lines)
    assert (found.weights() - wanted.weights()).abs().max() < 0.25, (seed, loop)
    assert torch.equal(*map(flat, loops.everywhere([found.weights()], workers))), (seed, loop)


@pytest.mark.parametrize(("seed", "kind"), round_robin(range(short_or_full(2, 50)), list(DDP_OPTIONS)))
def test_in_automatic_mode_each_gradient_is_applied_as_with_ddp_across_a_switch_and_back(
    pool: Pool, seed: int, kind: str
) -> None:
    pool.run(across_switches, 2, kind, seed)
