"""Finds DDP's best learning rate for tasks, in steps of a factor of 2. Write the printed rates into tasks.py."""

from dataclasses import replace

from benchmarks.convergence.command import parser_of, runs_within, tasks_named
from benchmarks.convergence.results import SavedRuns
from benchmarks.convergence.tasks import Task
from benchmarks.convergence.training import Run


def with_best_rate(saved: SavedRuns, task: Task) -> Task:
    """Return the task with a rate at which DDP has a lower loss than at half and at twice this rate."""
    neighbours = (replace(task, rate=task.rate * factor) for factor in (0.5, 2))
    better = next((other for other in neighbours if saved.loss(Run(other)) < saved.loss(Run(task))), None)
    return task if better is None else with_best_rate(saved, better)


def main() -> None:
    arguments = parser_of(__doc__, ["small"]).parse_args()
    with runs_within(arguments.minutes) as saved:
        for task in tasks_named(arguments.tasks):
            print(f"{task.name}: the best rate is {with_best_rate(saved, task).rate}, and the task has {task.rate}")


if __name__ == "__main__":
    main()
