"""The output of `relaxc predict`: whether more hosts pay off, a table of the plans, and the commands to run them."""

import textwrap
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from rich.table import Table

from relaxc.autotune.policy import samples_needed
from relaxc.base.collective_advice import describe_calls
from relaxc.base.units import format_bytes, format_seconds
from relaxc.cli import model_options
from relaxc.compiler.analysis.typecheck import CheckedProgram
from relaxc.plan.manifest import Manifest
from relaxc.predict.cost_model import CANDIDATES, LOCAL_STEPS, NOTABLE_FACTOR, TOLERANCE, are_buffers_notable
from relaxc.predict.efficiency import ALONE, DDP, describe_bases
from relaxc.predict.ranking import FP16_HOOK, Prediction, Ranking
lazy from relaxc.model.buffers import broadcast_advice

TEXT_WIDTH = 100
LONG_START = 60.0
"""If the first steps of automatic mode take more seconds, the report says how to skip them."""
LONG_BROADCAST = 10.0
"""If the initial broadcast of the weights takes more seconds, the report says how to avoid it."""
COLUMNS = ("", "plan", "time to a loss", "step", "efficiency", "bytes", "memory")


@dataclass(frozen=True)
class OwnSpec:
    """The spec that the user has passed to `--spec`."""

    program: CheckedProgram
    manifest: Manifest
    title: str
    """Its name in the table."""
    arguments: str
    """The words after `--spec` in a command that trains with it."""


@dataclass(frozen=True)
class RankingReport:
    """A ranking, and the facts about the script or the model that the report needs."""

    ranking: Ranking
    shared_batch: Ranking
    """The ranking if the hosts divide one host's batch among them."""
    broadcast_seconds: float
    run_options: Sequence[str]
    """The options that `relaxc run` needs on the cluster."""
    is_sharded: bool
    notes: Sequence[str]
    """The last sentences of the report, which say what was measured and assumed."""
    buffer_size: float
    """The bytes of the buffers that DDP broadcasts."""
    suits_local_steps: bool = True
    """If it is False, the report leaves out the specs with local steps."""
    condition: str = ""
    """A sentence that says what the script needs for the prediction to hold. It may be empty."""
    suits_named_spec: bool = True
    exchanges: float = 1.0
    """How often a step exchanges the gradients."""
    calls: Sequence[str] = ()
    """The names of the script's own blocking collectives in a step."""
    without_calls: Ranking | None = None
    own: OwnSpec | None = None

    def print(self) -> None:
        default, named = self.ranking.autotuned, self._suggested
        print(_paragraph(self._answer(), *self._answer_for_shared_batch(), self.condition), end="\n\n")
        model_options.console().print(self._table(), "")
        print(_paragraph(self._autotuned()), f"    {self._command(default)} -- COMMAND", sep="\n\n", end="\n\n")
        if default is not self.ranking.ddp:
            self._print_start()
        if named is not None:
            print(_paragraph(self._offer(named)), f"    {self._command(named)} -- COMMAND", sep="\n\n", end="\n\n")
        if self.own is not None and self.ranking.own is not None:
            command = " ".join(["relaxc run", *self.run_options, "--spec", self.own.arguments, "-- COMMAND"])
            print(_paragraph(*self._compare(self.ranking.own, self.own)), f"    {command}", sep="\n\n", end="\n\n")
        if self.without_calls is not None:
            print(_paragraph(*self._describe_calls(self.without_calls)), end="\n\n")
        if self.broadcast_seconds > LONG_BROADCAST:
            print(_paragraph(self._describe_broadcast()), end="\n\n")
        if self._has_large_buffers:
            print(_paragraph(f"{broadcast_advice(self.buffer_size)}."), end="\n\n")
        print(_paragraph(*self._legend(), *self.notes))

    def _print_start(self) -> None:
        """Print the cost of the steps that automatic mode makes without a plan. Its first exchange isn't timed."""
        exchange, computing = self.ranking.ddp.step / self.exchanges, self.ranking.alone.step / self.exchanges
        count = 1 + samples_needed(exchange - computing, computing)
        unit, seconds = "steps" if self.exchanges == 1 else "exchanges", count * exchange
        cost = f"It first makes at least {count} {unit} with {self._baseline}, which take {format_seconds(seconds)}"
        if seconds > LONG_START and self.suits_named_spec:
            command = " ".join(["relaxc run", *self.run_options, "--spec", self.ranking.autotuned.spec])
            print(
                _paragraph(f"{cost}. To skip them, name the plan:"), f"    {command} -- COMMAND", sep="\n\n", end="\n\n"
            )
        else:
            print(_paragraph(f"{cost}."), end="\n\n")

    def _describe_calls(self, without_calls: Ranking) -> Iterator[str]:
        cost = f", for at least {format_seconds(self.ranking.ddp.step - without_calls.ddp.step)} per step"
        yield f"The script blocks in {describe_calls(Counter(self.calls), cost=cost)}."
        fastest = without_calls.much_faster(self._eligible_specs) or without_calls.autotuned
        yield "The table includes these waits, during which no exchange overlaps with computing."
        yield f"Without them, a step of {self._name(fastest)} would take {format_seconds(fastest.step)}."

    def _describe_broadcast(self) -> str:
        return (
            "If the ranks start with different weights, the first host broadcasts its own, which takes "
            f"{format_seconds(self.broadcast_seconds)}. To avoid this, build the model with one seed on all ranks."
        )

    @property
    def _has_large_buffers(self) -> bool:
        """Whether the autotuner's pick waits for the network, and the buffers are a notable part of its bytes."""
        plan = self.ranking.autotuned
        is_notable = are_buffers_notable(plan.bytes, plan.buffer_bytes)
        return is_notable and plan.step > NOTABLE_FACTOR * self.ranking.alone.step

    @property
    def _eligible_specs(self) -> list[str]:
        """The recommended specs for `--spec` with which the script can train."""
        return [each.spec for each in LOCAL_STEPS] if self.suits_local_steps else []

    @property
    def _suggested(self) -> Prediction | None:
        """The named spec that is much faster than the autotuner's pick, if there is one."""
        return self.ranking.much_faster(self._eligible_specs)

    @property
    def _hosts(self) -> int:
        return self.ranking.alone.workers

    @property
    def _baseline(self) -> str:
        """The name of torch's own exchange. A sharded model is predicted with its shards within the hosts."""
        return "hybrid sharding" if self.is_sharded else "DDP"

    def _command(self, plan: Prediction) -> str:
        return " ".join(["relaxc run", *self.run_options, *(["--spec", plan.spec] if plan is self._suggested else [])])

    # --- sentences

    def _answer(self) -> str:
        """Return a sentence that says whether the hosts train faster than one host alone."""
        if self._hosts == 1:
            default = self.ranking.autotuned
            return f"With `{self._command(default)}`, one host reaches a given loss {self._over_baseline(default)}."
        verdict, plan = self._verdict()
        return (
            f"{self._hosts} hosts {verdict}: with `{self._command(plan)}` they reach a given loss "
            f"{self._speed_up(plan):.2f} times as fast as one host alone, and {self._over_baseline(plan)}."
        )

    def _answer_for_shared_batch(self) -> Iterator[str]:
        """Yield the same verdict for a fixed global batch, with which one host needs no more steps than DDP."""
        if self._hosts > 1:
            alone = replace(self.ranking.alone, efficiency=self.ranking.ddp.efficiency)
            shared = replace(self, ranking=replace(self.shared_batch, alone=alone))
            yield "This assumes that the global batch grows with the hosts."
            yield f"If your script keeps it fixed, they {shared.short_answer()}."

    def short_answer(self) -> str:
        verdict, plan = self._verdict()
        return f"{verdict}: `{self._command(plan)}` is then {self._speed_up(plan):.2f} times as fast as one host"

    def _verdict(self) -> tuple[str, Prediction]:
        """Return whether the hosts pay off, and the plan for which that holds."""
        default, named = self.ranking.autotuned, self._suggested
        if self._speed_up(default) > 1 + TOLERANCE:
            return "would pay off", default
        if named is not None and self._speed_up(named) > 1 + TOLERANCE:
            return "would pay off only with a named spec", named
        return "would not pay off", default

    def _speed_up(self, plan: Prediction) -> float:
        """Return the plan's speed-up over one host alone, in the time to a loss."""
        return self.ranking.alone.time_to_loss / plan.time_to_loss

    def _over_baseline(self, plan: Prediction) -> str:
        if plan is self.ranking.ddp:
            return f"no faster than with {self._baseline}"
        return f"{1 / self.ranking.time_ratio(plan):.2f} times as fast as with {self._baseline}"

    def _autotuned(self) -> str:
        if (plan := self.ranking.autotuned) is self.ranking.ddp:
            return f"Autotuning would probably stay with {self._baseline}, since quantization isn't clearly faster:"
        return f"Autotuning would probably pick {plan.spec}, which only quantizes the gradients:"

    def _offer(self, named: Prediction) -> str:
        """Return the sentences that suggest a named spec, and name its risks."""
        default = self.ranking.autotuned
        over_one_host = f", and {self._speed_up(named):.2f} times as fast as one host alone" if self._hosts > 1 else ""
        return (
            f"{named.spec} would reach the loss {default.time_to_loss / named.time_to_loss:.2f} times as fast as "
            f"{self._name(default)}{over_one_host}. {_risks(named.spec)}"
        )

    def _compare(self, own: Prediction, spec: OwnSpec) -> Iterator[str]:
        """Yield the sentences that compare the user's spec with the fastest plan that the report recommends."""
        other = self._suggested or self.ranking.autotuned
        name, other_name, needed = self._name(own), self._name(other), own.step / other.time_to_loss
        if name == other_name:
            yield f"Your spec is the recommended plan, {name}."
        elif own.efficiency is not None:
            speed_up = other.time_to_loss / own.time_to_loss
            yield f"{name} would reach the loss {speed_up:.2f} times as fast as {other_name}."
        elif needed >= 1:
            yield f"{name} would reach the loss later than {other_name}, even with an efficiency of 1."
        else:
            yield f"{name} would reach the loss sooner than {other_name} only if its efficiency is above {needed:.2f}."
            yield "`relaxc simulate SPEC --against allreduce` compares its losses with those of DDP."
        if not self.suits_named_spec or not (spec.manifest.only_compresses_gradients or self.suits_local_steps):
            yield 'This script may be unable to train with it: see the guide "Train with a named spec".'

    def _legend(self) -> Iterator[str]:
        yield f"The time to a loss is the step time divided by the median efficiency, relative to {self._baseline}."
        yield "The statistical efficiency is DDP's number of steps to a loss divided by the plan's number."
        bases = describe_bases({self._name(plan): plan.efficiency for plan in self._rows()})
        yield f"Its median and range come from relaxc's benchmark: {bases}."
        if any(plan.is_extrapolated for plan in self._rows()):
            yield "An efficiency marked with ~ is extrapolated, since it was measured only with fewer workers."

    # --- the table

    def _rows(self) -> list[Prediction]:
        ranking = self.ranking
        hook = None if self.is_sharded else ranking.fp16_hook
        specs = (*(each.spec for each in CANDIDATES if each.spec in ranking.plans), *self._eligible_specs)
        plans = (ranking.ddp, hook, *(ranking.plans[spec] for spec in specs), ranking.alone)
        rows = [plan for plan in plans if plan is not None and plan.efficiency is not None]
        return rows if ranking.own is None or self._name(ranking.own) in map(self._name, rows) else [*rows, ranking.own]

    def _name(self, plan: Prediction) -> str:
        if self.own is not None and plan is self.ranking.own:
            return self.own.title
        return {DDP: self._baseline, FP16_HOOK: "DDP, fp16 hook", ALONE: "one host alone"}.get(plan.spec, plan.spec)

    def _table(self) -> Table:
        table = Table(box=None, padding=(0, 1), pad_edge=False)
        for index, name in enumerate(COLUMNS):
            table.add_column(name, justify="left" if index < 2 else "right", no_wrap=index != 1)
        for plan in self._rows():
            table.add_row(
                "->" if plan is self.ranking.autotuned else "",
                self._name(plan),
                f"{self.ranking.time_ratio(plan):.3f}" if plan.efficiency else "unknown",
                format_seconds(plan.step),
                f"~{plan.efficiency}" if plan.is_extrapolated else str(plan.efficiency or "not measured"),
                f"{100 * plan.fraction:.3g} %",
                format_bytes(plan.memory),
            )
        return table


def _risks(spec: str) -> str:
    change = next(each.change for each in LOCAL_STEPS if spec.startswith(each.spec))
    return f"With this spec, {change}, so your final loss may be higher. It does worse with non-IID data."


def _paragraph(*sentences: str) -> str:
    return textwrap.fill(" ".join(sentences), TEXT_WIDTH, break_on_hyphens=False)
