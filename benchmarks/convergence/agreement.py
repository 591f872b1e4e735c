"""Repeats runs of the interpreter on real workers, to show that both give the same efficiencies."""

from dataclasses import replace

from benchmarks.convergence.command import parser_of, runs_within
from benchmarks.convergence.tasks import TASKS
from benchmarks.convergence.training import Run

CASES = (
    ("fine_tuning", "allreduce"),
    ("fine_tuning", "four_bits"),
    ("fine_tuning", "late_updates"),
    ("batch_norm", "four_bits"),
    ("policy", "late_updates"),
    ("pretraining_long", "late_updates"),
)
"""Pairs of a task and a spec. They cover clipping, buffers, delays, local steps, sampling, and a long run."""


def pairs_of_runs() -> list[tuple[Run, Run]]:
    """Return each case as a run of the interpreter and as a run of real workers."""
    return [(Run(TASKS[name], spec), Run(replace(TASKS[name], on_workers=True), spec)) for name, spec in CASES]


def main() -> None:
    with runs_within(parser_of(__doc__).parse_args().minutes) as saved:
        for simulated, real in pairs_of_runs():
            print(f"{real.task.name}, {real.spec}: {saved.loss(simulated)}, and on real workers {saved.loss(real)}")


if __name__ == "__main__":
    main()
