"""Repeats the study of Bagua at a small scale, and writes its results into docs/studies/bagua.md.

The parts take about 30 minutes on two cores. An interrupted part continues with its next run.
"""

import argparse
from functools import partial
from itertools import product

import torch

from benchmarks.convergence.efficiency import steps_for
from benchmarks.papers.bagua import horovod_timing, learning, prediction, settings, timing
from benchmarks.papers.bagua.settings import ABLATION, ALGORITHMS, HOROVOD, LEARNING, MODELS, PREDICTION, STEP_TIMES
from benchmarks.publish import publish
from benchmarks.support.results import Row, parse_arguments


def measure_step_times() -> None:
    for model, network in product(MODELS, settings.NETWORKS):
        STEP_TIMES.measure(partial(timing.time_algorithms, model, network.link), model=model, network=network.link)


def measure_horovod() -> None:
    for network in settings.NETWORKS:
        HOROVOD.measure(partial(horovod_timing.time_horovod, network.link), network=network.link)


def measure_ablation() -> None:
    link = settings.ABLATION_NETWORK.link
    for model in MODELS:
        ABLATION.measure(partial(timing.time_variants, model, link), model=model, network=link)


def predict() -> None:
    for network in settings.PAPER_NETWORKS:
        PREDICTION.measure(partial(prediction.on_the_papers_cluster, network), model="GPT-2", network=network.link)
    model = settings.CHECKED_MODEL
    for network in settings.NETWORKS:
        PREDICTION.measure(partial(prediction.as_measured, model, network), model=model, network=network.link)


def measure_learning() -> None:
    full = settings.TRAINING_STEPS
    exact, *synchronous, asynchronous = ALGORITHMS
    for model in MODELS:
        scale = [(steps, train(exact, model, steps, [])["loss"]) for steps in (full // 4, full // 2, full)]
        for algorithm in synchronous:
            train(algorithm, model, full, scale)
        for period in settings.AVERAGE_PERIODS:
            train(asynchronous, model, full, scale, period)
        train(settings.ALONE, model, full, scale)


def train(algorithm: str, model: str, steps: int, scale: list[tuple[int, float]], period: int | None = None) -> Row:
    """Return the result of a training, and train first if the result is not saved.

    `scale` has pairs of steps and held-out loss of `allreduce`, from which the efficiency is computed. It is empty for
    the trainings of `allreduce` itself.
    """

    def run() -> Row:
        loss = learning.held_out_loss(learning.run_of(algorithm, model, steps, period))
        if loss is None:
            return {"loss": None, "efficiency": 0.0}
        return {"loss": loss, "efficiency": round(steps_for(loss, scale) / steps, 2) if scale else 1.0}

    return LEARNING.measure(run, model=model, algorithm=algorithm, period=period, steps=steps)


PARTS = {
    "step_times": (STEP_TIMES, measure_step_times),
    "horovod": (HOROVOD, measure_horovod),
    "ablation": (ABLATION, measure_ablation),
    "learning": (LEARNING, measure_learning),
    "prediction": (PREDICTION, predict),
}

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="run only these parts")
    arguments = parse_arguments(parser)
    parts = [PARTS[name] for name in arguments.only]
    for results, _ in parts if arguments.again else ():
        results.path.unlink(missing_ok=True)
    torch.set_num_threads(1)
    for _, measure in parts:
        measure()
    publish("papers.bagua")
