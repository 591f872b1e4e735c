"""Searches the learning rate of each algorithm with relaxc's simulator. The search is not timed."""

import math
from collections.abc import Callable
from functools import partial

import relaxc
from benchmarks.papers.swarm_sgd import task
from benchmarks.papers.swarm_sgd.study import ASYNCHRONOUS, SEARCHES, TARGET, WORKERS, Run, time_to_target
from relaxc.compiler import pipeline
from relaxc.tools.simulate.simulation import Simulation

FIRST_RATE = 0.02
SEED = 1
"""The timed runs have another seed, so the search can't pick a rate that is lucky with their batches."""
STEPS, EVALUATE_EVERY = 325, 10

Trial = tuple[float, float]
"""The steps to the target (infinity if it was not reached) and the lowest loss. A smaller tuple is better."""


def simulate(run: Run, rate: float, steps: int) -> Trial:
    """Train simulated workers until they reach the target, for at most `steps` steps."""
    simulated = relaxc.SimulationTask(
        model=task.new_model(SEED),
        batches=lambda rank: task.batches(rank, run.workers, run.data, SEED),
        loss=task.loss_of,
        evaluate=lambda model: task.loss_of(model, task.images().held_out),
        optimizer=lambda model: task.new_optimizer(model.parameters(), rate),
    )
    simulation = Simulation(simulated, run.workers, steps, SEED)
    program = pipeline.to_checked(pipeline.to_spec(pipeline.read_spec(run.spec), {})).program
    losses = [simulation.evaluate(simulation.average_weights())]
    for step in simulation.run(program):
        if step % EVALUATE_EVERY == 0:
            losses.append(simulation.evaluate(simulation.average_weights()))
            if losses[-1] <= TARGET or not math.isfinite(losses[-1]):
                break
    return time_to_target(losses, EVALUATE_EVERY), min(losses)


def search(trial: Callable[[float, int], Trial]) -> dict[str, object]:
    """Halve or double the rate until the best rate lies between two worse ones. Returns the best rate and all trials.

    `trial` gets a rate and the largest number of steps that can still beat the best rate so far.
    """
    trials = {FIRST_RATE: trial(FIRST_RATE, STEPS)}
    while True:
        best = min(trials, key=trials.__getitem__)
        untried = [rate for rate in (best / 2, best * 2) if rate not in trials]
        if not untried:
            break
        trials[untried[0]] = trial(untried[0], int(min(STEPS, trials[best][0] + EVALUATE_EVERY)))
    rows = [
        {"rate": rate, "steps": round(steps) if math.isfinite(steps) else None, "loss": round(loss, 3)}
        for rate, (steps, loss) in sorted(trials.items())
    ]
    return {"rate": best, "trials": rows}


def rate_of(run: Run) -> float:
    """Return the learning rate of a run, and search it first if rates.jsonl doesn't have it.

    The rate is searched only on the spec's default graph, and is also used on other graphs. Asynchronous algorithms
    can't be searched, because the simulator doesn't know how long their exchanges take on the emulated links. They
    take the smallest of the best rates of `swarm_blocking` over all numbers of workers.
    """
    if run.algorithm in ASYNCHRONOUS:
        return run.rate_factor * min(rate_of(Run("swarm_blocking", workers, run.data)) for workers in WORKERS)
    trial = partial(simulate, Run(run.algorithm, run.workers, run.data))
    found = SEARCHES.measure(partial(search, trial), algorithm=run.algorithm, workers=run.workers, data=run.data)
    return run.rate_factor * found["rate"]
