"""The tables and plots of docs/studies/bagua.md."""

from statistics import median

from benchmarks.papers.bagua import figures, plots, settings
from benchmarks.papers.bagua.settings import ALGORITHMS, ASYNCHRONOUS, MODELS, NETWORKS, PREDICTED, PREDICTION
from benchmarks.support.tables import table


def alone() -> str:
    network = settings.NARROW_AND_DISTANT
    speedups = {
        f"`{name}`": [figures.speedup(model, network, name) for model in MODELS] for name in ("bytegrad", ASYNCHRONOUS)
    }
    speedups[settings.ALONE] = [figures.speedup_alone(model, network) for model in MODELS]
    rows = ([name, *(f"{value:.1f}×" for value in values)] for name, values in speedups.items())
    return table([f"speed to a loss at {network}", *MODELS], rows)


def horovod() -> str:
    def cell(model: str, network: settings.Network) -> str:
        ddp, ours = (figures.step_time(model, network, name) for name in (settings.DDP, "bytegrad"))
        return f"{ddp} / {figures.horovod_time(model, network)} / {ours}"

    rows = ([network, *(cell(model, network) for model in MODELS)] for network in NETWORKS)
    return table(["ms of a step: DDP / Horovod / `bytegrad`", *MODELS], rows)


def averages() -> str:
    rows = (
        [network, *(f"{1 / figures.steps_per_average(model, network):.2f}" for model in MODELS)] for network in NETWORKS
    )
    return table(["averages per step", *MODELS], rows)


def efficiencies() -> str:
    runs: dict[str, tuple[str, int | None]] = {f"`{name}`": (name, None) for name in ALGORITHMS[1:-1]}
    runs |= {f"`{ASYNCHRONOUS}`, one average in {n} steps": (ASYNCHRONOUS, n) for n in settings.AVERAGE_PERIODS}
    runs[settings.ALONE] = (settings.ALONE, None)
    rows = ([name, *(f"{figures.efficiency(model, *run):.2f}" for model in MODELS)] for name, run in runs.items())
    return table(["efficiency", *MODELS], rows)


def ablation() -> str:
    names = ("no overlap", "no buckets", "no hierarchy", "default buckets")
    pairs = {f"`bytegrad`, {name}": (name, settings.COMPLETE) for name in names}
    pairs["32 bits, no hierarchy"] = ("32 bits, no hierarchy", "32 bits")
    rows = ([name, *(f"{figures.slowdown(model, *pair):.2f}×" for model in MODELS)] for name, pair in pairs.items())
    tensors = (settings.ABLATION.one(model=model)["no buckets"]["buckets"] for model in MODELS)
    header = [f"{model}, {count} tensors" for model, count in zip(MODELS, tensors, strict=True)]
    return table(["a step takes", *header], rows)


def prediction() -> str:
    saved = {network: PREDICTION.one(model="GPT-2", network=network.link) for network in settings.PAPER_NETWORKS}
    rows = [
        [f"seconds of a step at {network}", *(f"{row[name]['milliseconds'] / 1000:.2f}" for name in PREDICTED)]
        for network, row in saved.items()
    ]
    first = saved[settings.PAPER_NETWORKS[0]]
    sent = ["MB that leave a host in a step", *(f"{first[name]['bytes'] / 1e6:.0f}" for name in PREDICTED)]
    return table(["predicted, not measured", *(f"`{name}`" for name in PREDICTED)], [sent, *rows])


def prediction_error() -> str:
    model, errors = settings.CHECKED_MODEL, []
    for network in NETWORKS:
        row = PREDICTION.one(model=model, network=network.link)
        errors += [abs(row[name]["milliseconds"] / figures.step_time(model, network, name) - 1) for name in PREDICTED]
    return (
        f"For the {len(errors)} measured steps of these algorithms with the {model} on {settings.WORKERS} hosts, the "
        f"median error of the same predictor is {100 * median(errors):.0f} %, and the largest is "
        f"{100 * max(errors):.0f} %."
    )


def waits() -> str:
    rows = [*settings.STEP_TIMES.rows(), *settings.ABLATION.rows()]
    runs = [run for row in rows for run in row.values() if isinstance(run, dict)]
    fractions = sorted(100 * run["waited_for_cpu"] / run["milliseconds"] for run in runs)
    return (
        f"All workers shared two cores. In the median run, the training loop waited for a core for "
        f"{fractions[len(fractions) // 2]:.0f} % of a step, and in the worst run for {fractions[-1]:.0f} %."
    )


TEXTS = {
    text.__name__: text
    for text in (alone, horovod, averages, efficiencies, ablation, prediction, prediction_error, waits)
}
SOURCES = {
    "alone": [settings.STEP_TIMES, settings.LEARNING],
    "horovod": [settings.STEP_TIMES, settings.HOROVOD],
    "averages": [settings.STEP_TIMES],
    "efficiencies": [settings.LEARNING],
    "ablation": [settings.ABLATION],
    "prediction": [PREDICTION],
}
PLOTS = {
    f"bagua-{plot.__name__.replace('_', '-')}": plot
    for plot in (plots.speedups, plots.over_bandwidth, plots.over_latency, plots.ablation)
}
