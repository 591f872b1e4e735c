"""Trains the specs of specs.py on the tasks, and publishes their efficiencies in RESULTS.md.

It can be stopped at any time, and continues where it stopped. It completes one seed before it starts the next one.
"""

from benchmarks.convergence.command import measure, parser_of, runs_within, tasks_named
from benchmarks.convergence.specs import DEFAULT, ONLY_ON_STRESS_TESTS, RING, SPECS
from benchmarks.convergence.tasks import MUON_LONG, STRESS_TESTS, Task
from relaxc.predict.efficiency import ALONE

LEFT_OUT = {
    "four_bits": ["wide"],
    "three_bits": ["wide"],
    "late_updates": ["wide", "smollm2"],
    "late_signs": ["wide", "distilgpt2", "smollm2", "resnet18", "stress"],
    "low_rank": ["resnet18"],
    RING: ["wide", "real", "long", "2_workers", "16_workers", "stress"],
    "bf16": ["muon", "bf16_gradients", "vocabulary", "wide", "smollm2", "bert_tiny",
             "long", "2_workers", "16_workers", "stress"],
    ALONE: ["wide", "distilgpt2", "smollm2", "resnet18", "stress"],
}  # fmt: skip
"""The tasks and groups on which a spec is trained only if --specs names it."""


def tasks_of(spec: str, tasks: list[Task]) -> list[Task]:
    """Return those of `tasks` that the benchmark needs for a spec."""
    left_out = tasks_named(LEFT_OUT.get(spec, [])) + ([] if spec in DEFAULT else [MUON_LONG])
    return [task for task in tasks if task not in left_out]


def main() -> None:
    parser = parser_of(__doc__, ["small", "stress", "2_workers", "16_workers", "long", "muon_long", "wide", "real"])
    text = "train these specs, also on the tasks that the benchmark leaves out for them"
    parser.add_argument("--specs", nargs="+", choices=SPECS, metavar="SPEC", help=text)
    parser.add_argument("--seeds", type=int, default=1, help="the number of seeds (default: 1)")
    arguments = parser.parse_args()
    tasks = tasks_named(arguments.tasks)
    with runs_within(arguments.minutes) as saved:
        for seeds in range(1, arguments.seeds + 1):
            for task in (task for task in tasks if task in STRESS_TESTS):
                for spec in ONLY_ON_STRESS_TESTS:
                    measure(saved, task, spec, seeds)
            for spec in arguments.specs or SPECS:
                for task in tasks if arguments.specs else tasks_of(spec, tasks):
                    measure(saved, task, spec, seeds)


if __name__ == "__main__":
    main()
