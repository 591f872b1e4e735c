"""`relaxc explain`: decides whether an error code or a spec is explained, and whether an iteration is predicted."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from relaxc.errors import UsageError

if TYPE_CHECKING:
    from relaxc.compiler.analysis.typecheck import CheckedProgram
    from relaxc.protocol.parameters import Parameter


def explain(
    spec: str,
    settings: dict[str, str],
    model: str | None,
    sample: str | None,
    network: str | None,
    workers: Sequence[int],
    shards: int,
    html: Path | None,
    trace: Path | None,
) -> int:
    """Explain `spec`, and return the exit status. relaxc/cli/commands.py describes the arguments."""
    if spec[:2].upper() == "RX" and spec[2:].isdigit():
        from relaxc.error_reference import find_entry

        print(find_entry(spec).as_text(), end="")
        return 0
    from relaxc import pipeline
    from relaxc.cli import predict, spec_commands

    source = spec_commands.read_spec(spec)
    program = spec_commands.check_spec(source, settings)
    counts = [predict.count_replicas(count, shards) for count in workers] or pipeline.counts_of(program.spec)
    if all(option is None for option in (model, sample, network, html, trace)):
        # The program is shown even if it can't run with one of these numbers.
        counted, errors = spec_commands.attempt(lambda: pipeline.with_worker_counts(program, counts))
        spec_commands.show(errors if counted is None else counted.warnings)
        _print_program(program, counts, None)
        return 0
    if model is None or sample is None or network is None or not counts:
        raise UsageError('a prediction takes --model, --sample, --network "1Gbps, 200us" and --workers')
    if (html or trace) and len(counts) > 1:
        raise UsageError("--html and --trace show one prediction: give --workers only once")
    from relaxc.cli import report
    from relaxc.planner.network_text import parse_network
    from relaxc.planner.predict.forecast import parameters_of
    from relaxc.planner.ranking import Target

    link = parse_network(network)  # mistakes are reported before the model is measured
    clusters = [predict.replicas_on(link, count * shards, shards) for count in counts]
    spec_commands.show(pipeline.with_worker_counts(program, counts).warnings)
    profile = predict.profile_of(model, sample, shards)
    _print_program(program, counts, parameters_of(profile))
    for replicas, between_replicas in clusters:
        target = Target(profile, between_replicas, replicas)
        report.explain_iteration(spec_commands.name_of(source), program, target, html, trace)
    for note in predict.notes(profile):
        print(f"  note: {note}")
    return 0


def _print_program(program: CheckedProgram, counts: list[int], parameters: Sequence[Parameter] | None) -> None:
    from relaxc import pipeline
    from relaxc.cli.explain import explain, explain_efficiency, explain_memory

    paths = pipeline.to_paths(program.program)
    print(explain(program.program, paths, program.facts, counts or [2, 4, 8], counts), end="")
    print(explain_efficiency(program.spec), end="")
    print(explain_memory(program.program, paths, program.facts, counts or [2, 4, 8], parameters), end="")
