"""`relaxc tune`: compares the recommended plans for a model, on hosts that you don't have yet."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator

from rich.table import Table

from relaxc.base.units import format_bytes, format_seconds
from relaxc.cli import model_options
from relaxc.compiler.syntax.diagnostics import join_words
from relaxc.errors import UsageError
from relaxc.model.profile.profile import Profile, estimated_profile, with_shards
from relaxc.predict.cost_model import LOCAL_STEPS
from relaxc.predict.efficiency import ALONE, DDP
from relaxc.predict.network_text import parse_network
from relaxc.predict.ranking import FOR_NON_IID_DATA, Prediction, Ranking, Target, rank

TEXT_WIDTH = 100


def tune(
    model: str | None,
    sample: str | None,
    computation: float | None,
    network: str | None,
    workers: int | None,
    shards: int,
) -> int:
    """Print the prediction for each recommended plan, and the command that trains. Return the exit status.

    relaxc/cli/commands.py describes the arguments. Raises UsageError and ModelError (RX04).
    """
    if model is None or (sample is None) == (computation is None):
        raise UsageError("tune predicts for a model: give --model, and either --sample or --computation")
    if network is None or workers is None or workers < 2:
        raise UsageError('tune compares plans for several workers: give --network "1Gbps, 200us" and --workers 4')
    replicas, link = model_options.replicas_on(parse_network(network), workers, shards)
    if replicas < 2:
        raise UsageError(f"tune compares plans for several replicas: give --workers {2 * shards} for 2 replicas")
    if sample is None:
        profile = _on_a_gpu(model, computation or 0.0, shards)
    else:
        profile = model_options.profile_of(model, sample, shards)
        for note in model_options.notes(profile):
            print(f"note: {note}")
    target = Target(profile, link, replicas)
    _print_ranking(rank(target), target.hosts)
    return 0


def _print_ranking(ranking: Ranking, hosts: int) -> None:
    """Print the table of the plans, the conclusions, and the commands that train."""
    _print_table(ranking)
    print_paragraph(" ".join(_legend(ranking)))
    if ranking.alone.efficiency is not None:
        print()
        print_paragraph(_gain_over_one_host(ranking, hosts))
    print()
    print_paragraph(_choice_of_a_run(ranking))
    print("\n    relaxc run -- COMMAND")
    if (faster := ranking.much_faster) is not None:
        print()
        print_paragraph(_offer(faster, ranking))
        print(f"\n    relaxc run --spec {faster.spec} -- COMMAND")


def _gain_over_one_host(ranking: Ranking, hosts: int) -> str:
    """Return sentences that say whether the further hosts pay, with DDP and with the plans that are advised."""
    plans = dict.fromkeys(filter(None, (ranking.ddp, ranking.without_spec, ranking.much_faster)))
    gains = [f"{ranking.alone.time_to_loss / plan.time_to_loss:.2f} times as fast with {_name(plan)}" for plan in plans]
    verdict = " One host alone is faster than each plan." if ranking.alone_is_faster else ""
    return f"Compared with one host alone, {hosts} hosts reach a loss {join_words(gains, 'and')}.{verdict}"


def _choice_of_a_run(ranking: Ranking) -> str:
    if ranking.without_spec is ranking.ddp:
        return "A run without a spec would probably stay with DDP, since rounding the gradients isn't clearly faster:"
    return f"A run without a spec would probably take {ranking.without_spec.spec}, which only rounds the gradients:"


def _offer(faster: Prediction, ranking: Ranking) -> str:
    factor = ranking.without_spec.time_to_loss / faster.time_to_loss
    change = next(each.change for each in LOCAL_STEPS if each.spec == faster.spec)
    return (
        f"{faster.spec} is predicted to reach a loss {factor:.1f} times as fast as a run without a spec. "
        f"With this spec, {change}. "
        "Your training may have a lower efficiency than the median, and end with a higher loss than with DDP. If each "
        f"worker has another kind of data, name {FOR_NON_IID_DATA} instead."
    )


def _name(plan: Prediction) -> str:
    return {DDP: "DDP", ALONE: "one host alone"}.get(plan.spec, plan.spec)


def _on_a_gpu(model: str, seconds: float, shards: int) -> Profile:
    from relaxc.model.parameters import read_parameters

    if not 0 < seconds < float("inf"):
        raise UsageError("--computation takes seconds above 0")
    parameters = read_parameters(model_options.load_model(model), needs_data=False).parameters
    return with_shards(estimated_profile(parameters, seconds, "cuda"), shards)


def print_paragraph(text: str) -> None:
    print(textwrap.fill(text, TEXT_WIDTH, break_on_hyphens=False))


def _print_table(ranking: Ranking) -> None:
    table = Table(box=None, padding=(0, 1), pad_edge=False)
    for number, name in enumerate(("", "plan", "time to a loss", "step", "efficiency", "bytes", "memory")):
        table.add_column(name, justify="left" if number < 2 else "right", no_wrap=number != 1)
    for plan in (*ranking.plans.values(), ranking.alone):
        if plan.efficiency is not None:
            table.add_row("->" if plan is ranking.without_spec else "", _name(plan), *_figures(plan, ranking))
    model_options.console().print(table, "")


def _figures(plan: Prediction, ranking: Ranking) -> list[str]:
    time = f"{ranking.time_ratio(plan):.3f}"
    efficiency = f"~{plan.efficiency}" if plan.is_extrapolated else str(plan.efficiency)
    return [time, format_seconds(plan.step), efficiency, f"{100 * plan.fraction:.3g} %", format_bytes(plan.memory)]


def _legend(ranking: Ranking) -> Iterator[str]:
    yield "The time to a loss and the bytes are relative to DDP. The time is the step divided by the median efficiency."
    yield "The arrow marks the plan that a run without a spec would probably take."
    yield "Each efficiency is the median of the tasks of relaxc's benchmark, followed by their range."
    if any(plan.is_extrapolated for plan in (*ranking.plans.values(), ranking.alone)):
        yield "An efficiency marked with ~ is extrapolated, since it was measured only with fewer workers."
