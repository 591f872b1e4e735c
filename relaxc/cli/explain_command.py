"""`relaxc explain`: decides whether an error code, a compiled plan or a spec is explained."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from relaxc.errors import UsageError

if TYPE_CHECKING:
    from relaxc.cli.report import ReportOptions
    from relaxc.compiler.analysis.typecheck import CheckedProgram
    from relaxc.compiler.syntax.source import Source
    from relaxc.planner.profile.profile import Profile
    from relaxc.protocol.parameters import Parameter


def explain(
    spec: str, settings: dict[str, str], model: str | None, sample: str | None, shards: int | None, **prediction: Any
) -> int:
    """Explain `spec`, and return the exit status. `prediction` are the other fields of `ReportOptions`."""
    if spec[:2].upper() == "RX" and spec[2:].isdigit():
        from relaxc.error_reference import find_entry

        print(find_entry(spec).as_text(), end="")
        return 0
    from relaxc.cli import predict, report, spec_commands

    options, has_model = report.ReportOptions(model, sample, **prediction), model is not None or sample is not None
    as_compiled = not (has_model or settings) and _is_plan_to_predict(spec, options)
    options.check(as_compiled, has_model)
    if as_compiled:
        report.explain_plan(Path(spec), shards, options)
        return 0
    source = spec_commands.read_spec(spec)
    if options.network is not None:
        predict.network_of(options.network, None)  # a wrong network is reported before the model is measured
    if model is not None and sample is not None:
        _explain_spec(source, settings, predict.profile_of(model, sample, shards or 1), options)
    elif has_model:
        raise UsageError("a prediction takes a model and its input: give --model and --sample")
    else:
        _explain_spec(source, settings, None, options)
    return 0


def _parameters_of(profile: Profile) -> tuple[Parameter, ...]:
    from relaxc.planner.predict.forecast import parameters_of

    return parameters_of(profile)


def _is_plan_to_predict(spec: str, options: ReportOptions) -> bool:
    """Whether `spec` is a plan's folder, and either has the times of a model or the options ask for a prediction."""
    from relaxc.build.plan_directory import is_plan
    from relaxc.planner.profile.profile import PROFILE

    asked = options.network or options.html or options.trace
    return is_plan(spec) and (bool(asked) or Path(spec, PROFILE).is_file())


def _explain_spec(source: Source, settings: dict[str, str], profile: Profile | None, options: ReportOptions) -> None:
    """Print the program, with each `auto` chosen for the first number of workers, and then the predictions."""
    from relaxc import pipeline
    from relaxc.cli import predict, report, spec_commands
    from relaxc.cli.explain import explain as explain_program
    from relaxc.cli.explain import explain_cluster, explain_memory

    workers = list(options.workers)

    def checked_for(counts: list[int]) -> CheckedProgram:
        if profile is None:
            return spec_commands.check_spec(source, settings)
        chosen = predict.resolved(source, settings, profile, options.network, counts, options.cores)
        return spec_commands.check_spec(chosen, settings)

    program = checked_for(workers[:1])
    paths, counts = pipeline.to_paths(program.program), workers or pipeline.counts_of(program.spec)
    if profile is None:  # the program is shown even if it can't run with one of these numbers
        counted, errors = spec_commands.attempt(lambda: pipeline.with_worker_counts(program, counts))
        spec_commands.show(errors if counted is None else counted.warnings)
    else:
        spec_commands.show(pipeline.with_worker_counts(program, counts).warnings)
    print(explain_program(program.program, paths, program.facts, counts or [2, 4, 8], counts), end="")
    parameters = None if profile is None else _parameters_of(profile)
    print(explain_memory(program.program, paths, program.facts, counts or [2, 4, 8], parameters), end="")
    if program.spec.cluster is not None:
        print(explain_cluster(program.spec.cluster), end="")

    def program_for(count: int) -> CheckedProgram:
        return checked_for([count]) if count in workers[1:] else program

    if profile is not None:
        report.explain_spec(spec_commands.name_of(source), program_for, program.spec.cluster, profile, options)
