"""Trains the specs of specs.py on the tasks, and publishes their efficiencies in RESULTS.md.

It can be stopped at any time, and continues where it stopped. It completes one seed before it starts the next one.
"""

from benchmarks.kinds.command import parser_of, runs_within, tasks_named
from benchmarks.kinds.efficiency import efficiency
from benchmarks.kinds.specs import SPECS


def main() -> None:
    parser = parser_of(__doc__, ["small", "real"])
    parser.add_argument("--specs", nargs="+", choices=SPECS, default=SPECS, metavar="SPEC", help="default: all")
    parser.add_argument("--seeds", type=int, default=1, help="the number of seeds (default: 1)")
    arguments = parser.parse_args()
    with runs_within(arguments.minutes) as saved:
        for seeds in range(1, arguments.seeds + 1):
            for spec in arguments.specs:
                for task in tasks_named(arguments.tasks):
                    efficiency(saved, task, spec, seeds)


if __name__ == "__main__":
    main()
