"""The commands that typer parses, and the list of all commands that `relaxc --help` shows."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from relaxc import pipeline
from relaxc.cli import compile as cli_compile
from relaxc.cli import hosts, predict, report, spec_commands, store, tune
from relaxc.compiler.analysis.typecheck import CheckedProgram
from relaxc.compiler.ir.paths import Paths
from relaxc.errors import UsageError
from relaxc.version import __version__

if TYPE_CHECKING:
    from relaxc.compiler.syntax.source import Source
    from relaxc.planner.profile.profile import Profile

app = typer.Typer(name="relaxc", no_args_is_help=True, add_completion=False, pretty_exceptions_enable=False)

WIDE = 200
"""Columns of output that goes to a file or another program."""

OWN_ARGUMENTS = {"allow_extra_args": True, "ignore_unknown_options": True}
"""For commands that parse their own arguments. cli/main.py runs them directly, and they are here for `relaxc
--help`."""


def _version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"relaxc {__version__}")
        raise typer.Exit


@app.callback()
def relaxc(
    version: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="Print the version and exit.")
    ] = False,
) -> None:
    """A compiler for relaxed exchange in PyTorch data-parallel training."""


@app.command(context_settings=OWN_ARGUMENTS, add_help_option=False)
def check(context: typer.Context) -> None:
    """Print all mistakes of specs."""
    raise typer.Exit(spec_commands.check(context.args))


@app.command("format", context_settings=OWN_ARGUMENTS, add_help_option=False)
def format_(context: typer.Context) -> None:
    """Print specs in canonical layout. Comments are kept."""
    raise typer.Exit(spec_commands.format_(context.args))


Spec = Annotated[str, typer.Argument(metavar="SPEC", help=spec_commands.SPEC_HELP)]
Settings = Annotated[list[str] | None, typer.Option("--set", metavar="NAME=VALUE", help=spec_commands.SET_HELP)]


@app.command()
def explain(
    spec: Annotated[
        str,
        typer.Argument(
            metavar="SPEC|PLAN|CODE",
            help=f"{spec_commands.SPEC_HELP}; or the folder of a plan; or an error code such as RX0403",
        ),
    ],
    settings: Settings = None,
    workers: Annotated[list[int] | None, typer.Option(help="a number of workers to show costs for; repeatable")] = None,
    model: predict.Model = None,
    sample: predict.Sample = None,
    network: predict.NetworkText = None,
    shards: Annotated[int | None, typer.Option(min=1, help=predict.SHARDS_HELP)] = None,
    cores: predict.Cores = None,
    html: Annotated[
        Path | None, typer.Option(metavar="FILE", help="write a page with the timeline and buckets")
    ] = None,
    trace: Annotated[Path | None, typer.Option(metavar="FILE", help="write a trace for Chrome or Perfetto")] = None,
    measured: Annotated[
        Path | None, typer.Option(metavar="FILE", help="a file of `relaxed.profile`, to draw beside the prediction")
    ] = None,
) -> None:
    """Show the program of a spec, who sends what to whom, and what it costs; or explain an error code.

    With a model, a sample of its input and a network, an iteration is predicted, too.

    Given the folder of a plan that was compiled with --model and --sample, predict its iteration.
    """
    from relaxc.build.plan_directory import LISTING

    spec_commands.require_worker_counts(workers or ())
    options = report.Options(network, workers or (), cores, html, trace, measured)
    is_plan = (Path(spec) / LISTING).is_file()
    options.check(is_plan, has_model=model is not None or sample is not None)
    if not is_plan:
        _explain_spec(spec, spec_commands.settings_of(settings), partial(_profile, model, sample, shards or 1), options)
    elif settings:
        raise UsageError("--set changes a spec, but not a compiled plan: give the spec")
    else:
        report.explain_plan(Path(spec), shards, options)


def _explain_spec(
    spec: str, settings: dict[str, str], measure: Callable[[], Profile | None], options: report.Options
) -> None:
    """Print the program, with each `auto` chosen for the first number of workers, and then the predictions."""
    from relaxc.cli.explain import explain as explain_program
    from relaxc.cli.explain import explain_cluster

    source, workers = spec_commands.read_spec(spec), list(options.workers)
    if options.network is not None:
        predict.network_of(options.network, None)  # a wrong network is reported before the model is measured
    profile = measure()

    def chosen(counts: list[int]) -> Source:
        if profile is None:
            return source
        return predict.resolved(source, settings, profile, options.network, counts, options.cores)

    program, paths, possible = _check(chosen(workers[:1]), settings, workers)
    if not possible and profile is not None:
        raise typer.Exit(spec_commands.WRONG_SPEC)  # an iteration that can't run can't be predicted
    counts = workers or spec_commands.counts_of(program.spec)
    typer.echo(explain_program(program.program, paths, program.facts, counts or [2, 4, 8], counts), nl=False)
    if program.spec.cluster is not None:
        typer.echo(explain_cluster(program.spec.cluster), nl=False)

    def program_for(count: int) -> CheckedProgram:
        return spec_commands.check_spec(chosen([count]), settings) if count in workers[1:] else program

    if profile is not None:
        report.explain_spec(Path(spec).stem, program_for, program.spec.cluster, profile, options)


def _check(
    source: Source, settings: dict[str, str], workers: list[int] | tuple[int, ...]
) -> tuple[CheckedProgram, Paths, bool]:
    """The program of a spec, its paths, and whether it works with these numbers of workers.

    Errors and warnings are printed. A mistake in the spec itself ends the command with status 1.
    """
    program, errors = spec_commands.attempt(partial(spec_commands.check_spec, source, settings))
    paths = None
    if program is not None:
        paths, errors = spec_commands.attempt(partial(pipeline.to_paths, program.program))
    if program is None or paths is None:
        spec_commands.show(errors)
        raise typer.Exit(spec_commands.WRONG_SPEC)
    counts = workers or spec_commands.counts_of(program.spec)
    counted, errors = spec_commands.attempt(partial(pipeline.with_worker_counts, program, counts))
    spec_commands.show(errors if counted is None else counted.warnings)
    return program, paths, counted is not None


def _profile(model: str | None, sample: str | None, shards: int) -> Profile | None:
    """The measured model, if both options are given. Raise UsageError for one alone, ModelError (RX04)."""
    if model is None and sample is None:
        return None
    if model is None or sample is None:
        raise UsageError("a prediction takes a model and its input: give --model and --sample")
    return predict.profile_of(model, sample, shards)


@app.command()
def specs() -> None:
    """List the specs of the library."""
    from rich.console import Console
    from rich.table import Table

    from relaxc.cli.spec_commands import library_summaries

    table = Table.grid(padding=(0, 2))
    lines = library_summaries()
    table.add_column(no_wrap=True, min_width=max(len(name) for name, _ in lines))
    table.add_column(no_wrap=True, overflow="ellipsis")
    for name, summary in lines:
        table.add_row(name, summary)
    width = None if sys.stdout.isatty() else WIDE
    Console(highlight=False, markup=False, width=width).print(table)


@app.command()
def new(
    name: Annotated[str, typer.Argument(metavar="NAME", help="the name of your spec; NAME.relax is written")],
    origin: Annotated[
        str, typer.Option("--from", metavar="SPEC", help="the spec of the library to copy")
    ] = "quickstart",
) -> None:
    """Copy a spec of the library as a start for your own."""
    from relaxc.cli.spec_commands import copy_of

    text = copy_of(origin, name)
    path = Path(f"{name}.relax")
    try:
        with path.open("x", encoding="utf-8") as file:
            file.write(text)
    except FileExistsError:
        raise UsageError(f"{path} exists already") from None
    except OSError as error:
        raise spec_commands.unwritable(path, error) from None
    typer.echo(f"{path}, from {origin}: edit it, then `relaxc explain {path}` and `relaxc compile {path}`")


@app.command(context_settings=OWN_ARGUMENTS, add_help_option=False)
def compile(context: typer.Context) -> None:
    """Compile a spec into a plan: `plan = relaxc.load(FOLDER); plan.attach(model, optimizer)`."""
    raise typer.Exit(cli_compile.compile(context.args))


app.command()(tune.tune)
app.command(context_settings=OWN_ARGUMENTS)(hosts.hosts)
app.command()(store.store)


@app.command()
def doctor(network: predict.NetworkText = None) -> None:
    """Check that this machine has all that relaxc needs, and say how to install the rest.

    With a network, also say if several connections or another congestion control would make it faster.
    """
    from relaxc.cli.doctor import doctor as run

    run(None if network is None else predict.network_of(network, None))


@app.command()
def probe(
    output: Annotated[Path, typer.Option("--output", "-o", metavar="FILE", help="the file for the network")],
) -> None:
    """Measure the links and codecs of this cluster. Start it with torchrun on all nodes."""
    from relaxc.cli.probe import probe as run

    raise typer.Exit(run(output))


@app.command()
def simulate(
    spec: Annotated[str, typer.Argument(metavar="SPEC", help=spec_commands.SPEC_HELP)],
    task: Annotated[
        str, typer.Option(metavar="TASK", help="text (a small transformer), quadratic, or package.module:task")
    ] = "text",
    workers: Annotated[
        int | None, typer.Option(min=1, help="number of simulated workers (default: that of the spec's cluster)")
    ] = None,
    network: Annotated[
        str | None,
        typer.Option(metavar="NETWORK", help="'1Gbps, 200us', or a file of `relaxc probe`: also show times"),
    ] = None,
    iterations: Annotated[int, typer.Option(min=1, help="iterations of each run")] = 200,
    seeds: Annotated[int, typer.Option(min=1, help="runs of each spec, with different seeds")] = 1,
    against: Annotated[
        list[str] | None, typer.Option(metavar="SPEC", help="compare with this spec, such as allreduce; repeatable")
    ] = None,
    settings: Settings = None,
    lr: Annotated[float | None, typer.Option(help="learning rate (default: the task's)")] = None,
    computation: Annotated[
        float | None, typer.Option(help="seconds of an iteration without exchange (default: the task's, or 0.1)")
    ] = None,
    output: Annotated[
        Path | None, typer.Option("--output", "-o", metavar="FILE", help="a .png, .svg, .pdf, .html or .json")
    ] = None,
) -> None:
    """Train with many simulated workers in this process: does a spec converge, and when is it faster?"""
    from relaxc.cli.simulate import Options
    from relaxc.cli.simulate import simulate as run

    options = Options(spec, task, workers, network, iterations, seeds, against or (), settings or (), lr,
                      computation, output)  # fmt: skip
    raise typer.Exit(run(options))


@app.command()
def demo(
    workers: Annotated[int, typer.Option(min=1, help="number of processes")] = 4,
    network: Annotated[str, typer.Option(metavar="TEXT", help=hosts.NETWORK_HELP)] = "200Mbps",
    steps: Annotated[int | None, typer.Option(min=1, help="steps of each run")] = None,
    quick: Annotated[bool, typer.Option("--quick", help="a tiny model and few steps, to see that it works")] = False,
) -> None:
    """Train over slow links with DistributedDataParallel, with its fp16 hook and with a five-line spec, and compare."""
    from relaxc.demo.session import run
    from relaxc.hosts.hosts import Link

    raise typer.Exit(run(workers=workers, link=Link.parse(network), steps=steps, quick=quick))
