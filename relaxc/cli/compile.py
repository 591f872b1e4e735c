"""`relaxc compile`. Users run it after each edit of a spec, so it imports torch only if there is a model."""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from relaxc.build.kernels import CUDA_SOURCE, LOG, Targets, build_cubin, resources_in, targets_of
from relaxc.build.plan_directory import MANIFEST
from relaxc.cli import plan_summary, spec_commands
from relaxc.cli.model_options import load_model
from relaxc.compiler import driver, pipeline
from relaxc.compiler.analysis.encodings import large_block_warnings
from relaxc.plan.guessed_roles import guess_warnings
from relaxc.plan.manifest import decode
from relaxc.plan.schedule.plan_schedule import unused_statements
lazy from relaxc.model.trace.sample import parse_sample

WITHOUT_SAMPLE = "without --sample, the buckets follow the order of registration until the run traces its first batch"


def compile(
    spec: str,
    settings: dict[str, str],
    *,
    output: Path | None,
    model: str | None,
    sample: str | None,
    carry_runtime: bool,
    target: str | None,
    arch: str | None,
    verbose: bool,
) -> int:
    """Compile a spec into the folder of a plan. Return the exit status.

    Raises UsageError, SpecError, ModelError (RX04) and BuildError (RX05).
    """
    source = spec_commands.read_spec(spec)
    # A plan that carries the runtime is for hosts without a compiler, so it needs the kernels of all dtypes.
    targets = _targets(target, arch) or (Targets() if carry_runtime else None)
    compiled = driver.compile_plan(
        source,
        settings,
        spec_commands.plan_name(source),
        model=None if model is None else load_model(model),
        sample=_sample(sample),
        exports=True,
        targets=targets,
        warn=spec_commands.show,
    )
    built, parameters, trace = compiled
    folder = output or Path("build") / spec_commands.name_of(source)
    driver.deliver(built, folder, carry_runtime)
    print(f"{folder}: compiled {source.name}")
    checked, manifest = pipeline.to_spec(source, settings), decode((built / MANIFEST).read_bytes())
    spec_commands.print_completed_statements(checked)
    spec_commands.show(large_block_warnings(pipeline.to_checked(checked).program))
    for warning in guess_warnings(manifest, parameters or (), trace):
        sys.stderr.write(f"warning: {warning}\n")
    for statement in unused_statements(manifest, parameters) if parameters else ():
        sys.stderr.write(f"warning: `{statement}` applies to no parameter of the model\n")
    schedule = plan_summary.example_schedule(manifest, parameters, checked.workers or plan_summary.WORKERS)
    print("\n".join(plan_summary.describe_plan(manifest, schedule, has_model=parameters is not None)))
    if parameters is not None:
        print(WITHOUT_SAMPLE if trace is None else "\n".join(compiled.describe_trace()))
    if parameters is not None and schedule is not None:
        print("\n".join(plan_summary.describe_buckets(schedule)))
    if verbose and targets is not None:
        for line in _registers(built, targets):
            print(line)
    print("embed it in place of torch's DistributedDataParallel:", *plan_summary.embedding_lines(folder), sep="\n  ")
    return spec_commands.OK


def _sample(option: str | None) -> Any:
    """The input in --sample, if it is given. Raises ModelError (RX042x)."""
    if option is None:
        return None
    return parse_sample(option)


def _targets(target: str | None, arch: str | None) -> Targets | None:
    """The processors in --target and --arch. Raises BuildError (RX053x) for unknown ones."""
    if target is None and arch is None:
        return None
    return targets_of(_split("cpu" if target is None else target), None if arch is None else _split(arch))


def _split(text: str) -> list[str]:
    return text.replace(" ", "").split(",")


def _registers(built: Path, targets: Targets) -> Iterator[str]:
    """A line for each CUDA kernel, with the registers that it takes."""
    source = built / CUDA_SOURCE
    if not source.is_file():
        return
    for architecture in targets.architectures:
        log = build_cubin(source.read_text(), architecture).with_name(LOG).read_text()
        for use in resources_in(log):
            spilled = f", {use.spills} bytes spilled" if use.spills else ""
            yield f"  {architecture} {use.kernel}: {use.registers} registers{spilled}"
