"""Tries any specs on the tuning tasks and the stress tests, and prints the figures. It refuses the test tasks.

python -m benchmarks.convergence.trial two_bits my_plan.relax --tasks tuning pretraining_long flow_small_16
"""

from benchmarks.convergence.command import measure, parser_of, runs_within, tasks_named
from benchmarks.convergence.report import efficiency_table, loss_ratio_table
from benchmarks.convergence.results import short_name
from benchmarks.convergence.tasks import STRESS_TESTS


def main() -> None:
    parser = parser_of(__doc__, ["tuning", "stress"])
    parser.add_argument("specs", nargs="+", help="names of the library, files, or texts of specs")
    parser.add_argument("--seeds", type=int, default=1, help="the number of seeds (default: 1)")
    arguments = parser.parse_args()
    tasks, specs = tasks_named(arguments.tasks), arguments.specs
    if tests := [task.name for task in tasks if task.is_test]:
        parser.error(f"no spec may be tuned on the test tasks {', '.join(tests)}. Give --tasks tuning")
    with runs_within(arguments.minutes) as saved:
        for spec in specs:
            for task in tasks:
                measure(saved, task, spec, arguments.seeds)
    named = {short_name(spec): spec for spec in specs}
    if ordinary := [task for task in tasks if task not in STRESS_TESTS]:
        print(efficiency_table(saved, ordinary, named), end="\n\n")
    if stress := [task for task in tasks if task in STRESS_TESTS]:
        print(loss_ratio_table(saved, stress, named))


if __name__ == "__main__":
    main()
