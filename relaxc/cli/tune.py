"""`relaxc tune`: shows the choice that `relaxc run` would make for a model on machines that you don't have yet."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator

from rich.table import Table

from relaxc.cli import predict as prediction
from relaxc.compiler.syntax.diagnostics import join_words
from relaxc.errors import UsageError
from relaxc.planner import ladder
from relaxc.planner.ladder import Choice, Prediction, Target
from relaxc.planner.network_text import parse_network
from relaxc.planner.profile.profile import Profile, estimated_profile, with_shards
from relaxc.units import format_bytes, format_seconds

TEXT_WIDTH = 100


def tune(
    model: str | None,
    sample: str | None,
    computation: float | None,
    network: str | None,
    workers: int | None,
    shards: int,
    up_to: str | None,
) -> int:
    """Print the prediction for each rung of the ladder, and the choice. Return the exit status.

    relaxc/cli/commands.py describes the arguments. Raises UsageError and ModelError (RX04).
    """
    if model is None or (sample is None) == (computation is None):
        raise UsageError("tune predicts for a model: give --model, and either --sample or --computation")
    if network is None or workers is None or workers < 2:
        raise UsageError('tune compares plans for several workers: give --network "1Gbps, 200us" and --workers 4')
    replicas, link = prediction.replicas_on(parse_network(network), workers, shards)
    if replicas < 2:
        raise UsageError(f"tune compares plans for several replicas: give --workers {2 * shards} for 2 replicas")
    if sample is None:
        profile = _on_a_gpu(model, computation or 0.0, shards)
    else:
        profile = prediction.profile_of(model, sample, shards)
        for note in prediction.notes(profile):
            print(f"note: {note}")
    limit = ladder.shipped().limit(up_to)
    target = Target(profile, link, replicas)
    print_choice(ladder.choose(target, limit=limit), limit, target.hosts)
    return 0


def print_choice(choice: Choice, limit: int, hosts: int, options: str = "") -> None:
    """Print the table of all rungs, the conclusions, and the command that trains, which ends with `options`."""
    _print_table(choice, limit)
    print_paragraph(" ".join(_verdict(choice, limit)))
    if (faster := choice.much_faster_than(choice.best.time_to_loss)) is not None:
        print()
        print_paragraph(f"{faster.offer}.")
    if choice.alone.efficiency is not None:
        print()
        print_paragraph(_gain_over_one_machine(choice, hosts))
    print(f"\n    relaxc run {choice.best.option}{options} -- COMMAND")


def _gain_over_one_machine(choice: Choice, hosts: int) -> str:
    """Return a sentence that says whether the further machines pay: with DDP, with the choice, and beyond the limit."""
    plans = {"DDP": choice.predictions[0]}
    if choice.best is not choice.predictions[0]:
        plans[choice.best.rung.name] = choice.best
    if choice.best_without_limit.time_to_loss < choice.best.time_to_loss:
        plans[f"`--up-to {choice.best_without_limit.rung.name}`"] = choice.best_without_limit
    gains = [f"{choice.alone.time_to_loss / p.time_to_loss:.2f} times as fast with {name}" for name, p in plans.items()]
    return f"Compared with one machine alone, {hosts} machines reach a loss {join_words(gains, 'and')}."


def _on_a_gpu(model: str, seconds: float, shards: int) -> Profile:
    from relaxc.training.model.parameters import read_parameters

    if not 0 < seconds < float("inf"):
        raise UsageError("--computation takes seconds above 0")
    parameters = read_parameters(prediction.load_model(model), needs_data=False).parameters
    return with_shards(estimated_profile(parameters, seconds, "cuda"), shards)


def print_paragraph(text: str) -> None:
    print(textwrap.fill(text, TEXT_WIDTH, break_on_hyphens=False))


def _print_table(choice: Choice, limit: int) -> None:
    table = Table(box=None, padding=(0, 1), pad_edge=False)
    for number, name in enumerate(("", "plan", "time to a loss", "step", "efficiency", "bytes", "memory")):
        table.add_column(name, justify="left" if number < 2 else "right", no_wrap=number != 1)
    for position, predicted in enumerate(choice.predictions):
        mark = "->" if predicted is choice.best else "+" if position > limit else ""
        table.add_row(mark, predicted.rung.name, *_figures(predicted, choice))
    if choice.alone.efficiency is not None:
        table.add_row("", "one machine alone", *_figures(choice.alone, choice))
    prediction.console().print(table, "")


def _figures(rung: Prediction, choice: Choice) -> list[str]:
    time = f"{choice.time_ratio(rung):.3f}" if rung.efficiency else ""
    efficiency = f"~{rung.efficiency}" if rung.is_extrapolated else str(rung.efficiency or "not measured")
    return [time, format_seconds(rung.step), efficiency, f"{100 * rung.share:.3g} %", format_bytes(rung.memory)]


def _verdict(choice: Choice, limit: int) -> Iterator[str]:
    yield "The time to a loss and the bytes are shares of DDP's. The time is the step divided by the median efficiency."
    yield "Each efficiency is the median of the tasks of relaxc's benchmark, followed by their range."
    if any(rung.is_extrapolated for rung in (*choice.predictions, choice.alone)):
        yield "An efficiency marked with ~ is extrapolated, since it was measured only with fewer workers."
    if limit < len(choice.predictions) - 1:
        yield "A plan marked with + is allowed only if --up-to names this plan or a later one."
    tolerance = ladder.shipped().tolerance
    yield f"The arrow marks the most exact plan that is within {tolerance:.0%} of the fastest allowed plan."
    yield f"With this plan, {choice.best.rung.change}."
    if choice.best is choice.predictions[0]:
        yield "No allowed plan is clearly faster than DDP."
    if choice.alone_is_faster:
        yield "One machine alone is faster than each allowed plan."
