"""Tries any specs on the tuning tasks, and prints their efficiencies. It refuses the test tasks.

python -m benchmarks.kinds.trial two_bits "relax with late_updates { ramp = 20 }" --tasks tuning resnet18
"""

from benchmarks.kinds.command import parser_of, runs_within, tasks_named
from benchmarks.kinds.efficiency import efficiency
from benchmarks.kinds.report import efficiency_table
from benchmarks.kinds.results import short_name


def main() -> None:
    parser = parser_of(__doc__, ["tuning"])
    parser.add_argument("specs", nargs="+", help="names of the library, files, or texts of specs")
    parser.add_argument("--seeds", type=int, default=1, help="the number of seeds (default: 1)")
    arguments = parser.parse_args()
    tasks, specs = tasks_named(arguments.tasks), arguments.specs
    if tests := [task.name for task in tasks if task.is_test]:
        parser.error(f"no spec may be tuned on the test tasks {', '.join(tests)}. Give --tasks tuning")
    with runs_within(arguments.minutes) as saved:
        for spec in specs:
            for task in tasks:
                efficiency(saved, task, spec, arguments.seeds)
    print(efficiency_table(saved, tasks, {short_name(spec): spec for spec in specs}))


if __name__ == "__main__":
    main()
