"""Times the compiler on 40 statements and 10,000 parameters: check, lower, plan and schedule, without imports."""

import argparse
import statistics
import sys
import time

from on_hosts import Figure, show

from relaxc import pipeline
from relaxc.compiler.codegen.plan import emit
from relaxc.compiler.syntax.source import Source
from relaxc.protocol.parameters import Parameter
from relaxc.schedule.plan_schedule import schedule_plan

GROUPS, PARAMETERS, WORKERS, ROUNDS = 40, 10_000, 8, 5
STATEMENTS = (
    "gradients {{ compress = minmax(4, block = {block}) }}",
    "gradients {{ compress = 8bit, delay = 1, feedback = worker }}",
    "weights {{ topology = torus, compress = onebit({block}) }}",
    "with local_sgd {{ period = {block} }}",
)


def spec() -> str:
    lines = []
    for group in range(GROUPS):
        kind, _, rest = STATEMENTS[group % len(STATEMENTS)].partition(" {{")
        clauses = "{" + rest.format(block=64 + 8 * group).rstrip("}") + "}"
        lines.append(f'relax {kind} for "group{group}.*" {clauses}')
    return "\n".join(lines) + "\n"


def parameters() -> tuple[Parameter, ...]:
    return tuple(Parameter(n, f"group{n % GROUPS}.layer{n}.weight", (64, 48), "f32") for n in range(PARAMETERS))


def seconds(text: str, model: tuple[Parameter, ...]) -> float:
    start = time.perf_counter()
    checked = pipeline.to_checked(pipeline.to_spec(Source("large.relax", text), {}))
    sources = emit(checked.program, pipeline.to_paths(checked.program), checked.facts, "large", model)
    schedule_plan(sources.manifest, model, WORKERS, 0)
    return time.perf_counter() - start


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    text, model = spec(), parameters()
    times = [seconds(text, model) for _ in range(ROUNDS)]
    first = Figure("seconds for 10,000 parameters in 40 statements, first run", 2.0, times[0], True)
    return show([first, Figure("  later runs", 2.0, statistics.median(times[1:]), True)], arguments.json)


if __name__ == "__main__":
    sys.exit(main())
