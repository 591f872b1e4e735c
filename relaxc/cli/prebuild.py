"""`relaxc prebuild`: fills this host's cache with the runtime and the kernels of the default plans."""

from functools import partial

from relaxc.autotune.builds import architectures_of, build_default_plans, run_in_parallel
from relaxc.build import cache
from relaxc.build.kernels import ALL_DTYPES, Targets, targets_of
from relaxc.build.runtime_library import import_torch
from relaxc.cli import spec_commands
from relaxc.compiler import driver
from relaxc.predict.cost_model import CANDIDATES


def prebuild(specs: list[str], arch: str | None) -> int:
    """Build the runtime, the default plans and `specs`. Return the exit status.

    Raises UsageError, SpecError and BuildError (RX05).
    """
    sources = [spec_commands.read_spec(spec) for spec in specs]
    for source in sources:  # A mistake must not show only after minutes.
        spec_commands.check_spec(source, {})
    architectures = _local_architectures() if arch is None else targets_of(["cuda"], arch.split(",")).architectures
    targets = Targets(architectures=architectures)
    run_in_parallel(
        partial(build_default_plans, ALL_DTYPES, architectures),
        *(partial(driver.compile_plan, s, {}, spec_commands.plan_name(s), targets=targets) for s in sources),
    )
    names = [*(candidate.spec for candidate in CANDIDATES), *map(spec_commands.name_of, sources)]
    print(f"{cache.writable_root(lambda _: None)}: has the runtime for torch {import_torch().__version__}")
    print(f"  plans:   {', '.join(names)}")
    print(f"  kernels: for {' and '.join(['this CPU', *architectures])}")
    if not architectures and import_torch().version.cuda:
        print("no GPU was found. To build kernels for one, name its architecture: --arch sm_90")
    return spec_commands.OK


def _local_architectures() -> tuple[str, ...]:
    """Return the architectures of this host's GPUs."""
    torch = import_torch()
    devices = (torch.device("cuda", index) for index in range(torch.cuda.device_count()))
    return tuple(sorted({name for device in devices for name in architectures_of(device)}))
