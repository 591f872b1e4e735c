"""The answer of `relaxc run --predict`: whether further hosts pay for a measured script, and with which command."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from relaxc.base.units import format_seconds
from relaxc.predict.cost_model import LOCAL_STEPS, TOLERANCE
from relaxc.predict.ranking import Prediction, Ranking
from relaxc.predict.script_profile import ScriptProfile

WITHOUT_WRAPPER = (
    "This holds only if the script uses DDP on several hosts, which one process doesn't show. relaxc has no effect "
    "on FSDP1, Megatron or a script's own all_reduce. To check this, or to predict FSDP2 or ZeRO, start two processes."
)


@dataclass(frozen=True)
class Verdict:
    """The `ranking` for the `script` on several hosts. `options` are the options that `relaxc run` needs there."""

    ranking: Ranking
    script: ScriptProfile
    options: tuple[str, ...] = ()

    @property
    def local(self) -> Prediction | None:
        """The spec with local steps that is worth naming, if the script can train with it."""
        return self.ranking.much_faster if self.script.suits_local_steps else None

    def answer(self) -> str:
        """Return a sentence that says whether the further hosts pay, and the conditions under which it holds."""
        default, local, hosts = self.ranking.without_spec, self.local, f"{self.ranking.alone.workers} hosts"
        if self._speed(default) > 1 + TOLERANCE:
            answer = f"{hosts} would pay: {self._gain(default)}"
        elif local is not None and self._speed(local) > 1 + TOLERANCE:
            answer = f"{hosts} would pay only with a named spec: {self._gain(local)}"
        else:
            answer = (
                f"{hosts} would not pay: one host alone reaches a loss {1 / self._speed(default):.2f} times as "
                f"fast as they do with `{self._command(default)}`."
            )
        return f"{answer} {self._condition}".rstrip()

    def table(self) -> Iterator[str]:
        """Yield the lines of a table with one host alone, torch's own exchange, and the commands of relaxc."""
        ranking, default = self.ranking, self.ranking.without_spec
        rows = {"one host alone": ranking.alone, self._baseline: ranking.ddp}
        if default is not ranking.ddp:
            rows[f"{self._command(default)} (takes {default.spec})"] = default
        if self.local is not None:
            rows[self._command(self.local)] = self.local
        width = max(map(len, rows))
        yield f"    {'':{width}}  {'step':>8}  speed"
        for name, plan in rows.items():
            yield f"    {name:{width}}  {format_seconds(plan.step):>8}  {self._speed(plan):5.2f}"

    def notes(self) -> Iterator[str]:
        """Yield the sentences that explain the table."""
        yield "The speed counts the steps that each row needs for the same loss in relaxc's benchmark."
        if self.local is not None:
            change = next(each.change for each in LOCAL_STEPS if each.spec == self.local.spec)
            yield f"With {self.local.spec}, {change}, so your loss may end higher."

    @property
    def _baseline(self) -> str:
        """The name of the exchange without a plan. A sharded model is predicted with its shards within the hosts."""
        return "hybrid sharding" if self.script.is_sharded else "DDP"

    @property
    def _condition(self) -> str:
        if self.script.has_one_replica and self.script.mesh_remedy:
            return f"This holds only with a replica on each host, so {self.script.mesh_remedy}."
        return "" if self.script.is_wrapped else WITHOUT_WRAPPER

    def _speed(self, plan: Prediction) -> float:
        return self.ranking.alone.time_to_loss / plan.time_to_loss

    def _command(self, plan: Prediction) -> str:
        return " ".join(["relaxc run", *self.options, *(["--spec", plan.spec] if plan is self.local else [])])

    def _gain(self, plan: Prediction) -> str:
        over_torch = 1 / self.ranking.time_ratio(plan)
        factor = "but no faster than" if plan is self.ranking.ddp else f"and {over_torch:.2f} times as fast as"
        return (
            f"with `{self._command(plan)}` they reach a loss {self._speed(plan):.2f} times as fast as one host "
            f"alone, {factor} with {self._baseline}."
        )
