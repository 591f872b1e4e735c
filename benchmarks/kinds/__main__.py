"""Trains the rungs of the ladder on the tasks, and publishes their efficiencies in RESULTS.md.

It can be stopped at any time, and continues where it stopped. It completes one seed before it starts the next one.
"""

from benchmarks.kinds.command import parser_of, runs_within, tasks_named
from benchmarks.kinds.efficiency import efficiency
from relaxc.planner import ladder


def main() -> None:
    specs = {rung.name: rung.spec for rung in ladder.shipped().rungs}
    parser = parser_of(__doc__, ["small", "real"])
    parser.add_argument("--rungs", nargs="+", choices=specs, default=specs, metavar="RUNG", help="default: all")
    parser.add_argument("--seeds", type=int, default=1, help="the number of seeds (default: 1)")
    arguments = parser.parse_args()
    with runs_within(arguments.minutes) as saved:
        for seeds in range(1, arguments.seeds + 1):
            for rung in arguments.rungs:
                for task in tasks_named(arguments.tasks):
                    efficiency(saved, task, specs[rung], seeds)


if __name__ == "__main__":
    main()
