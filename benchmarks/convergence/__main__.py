"""Trains the specs of specs.py on the tasks, and publishes their efficiencies in RESULTS.md.

It can be stopped at any time, and continues where it stopped. It completes one seed before it starts the next one.
"""

from benchmarks.convergence.command import measure, parser_of, runs_within, tasks_named
from benchmarks.convergence.specs import ONLY_ON_STRESS_TESTS, SPECS
from benchmarks.convergence.tasks import STRESS_TESTS


def main() -> None:
    parser = parser_of(__doc__, ["small", "stress", "2_workers", "16_workers", "long", "real"])
    parser.add_argument("--specs", nargs="+", choices=SPECS, default=SPECS, metavar="SPEC", help="default: all")
    parser.add_argument("--seeds", type=int, default=1, help="the number of seeds (default: 1)")
    arguments = parser.parse_args()
    tasks = tasks_named(arguments.tasks)
    with runs_within(arguments.minutes) as saved:
        for seeds in range(1, arguments.seeds + 1):
            for task in (task for task in tasks if task in STRESS_TESTS):
                for spec in ONLY_ON_STRESS_TESTS:
                    measure(saved, task, spec, seeds)
            for spec in arguments.specs:
                for task in tasks:
                    measure(saved, task, spec, seeds)


if __name__ == "__main__":
    main()
