"""The tables of the steps on an emulated accelerator."""

from statistics import median

from benchmarks.convergence.problems.pretrained import PretrainedLanguage
from benchmarks.convergence.tasks import ORDINARY
from benchmarks.support.results import Results, Row
from benchmarks.support.tables import table
from relaxc.predict.efficiency import measured, shipped

SCRIPTS = ("links", "full_size", "latency", "link_limit", "tracing", "processor_time", "overhead")
LINKS, FULL_SIZE, LATENCY, LINK_LIMIT, TRACING, PROCESSOR, OVERHEAD = Results.of_scripts(__file__, *SCRIPTS)
ALONE, SPECS = "no exchange", ("four_bits", "late_updates")
LANGUAGE_MODELS = tuple(task.name for task in ORDINARY if type(task.problem) is PretrainedLanguage)


def _cluster(row: Row) -> str:
    delay = f", {row['delay'].removesuffix('ms')} ms" if row["delay"].endswith("ms") else ""
    return f"{row['hosts']} hosts x {row['per_host']}, {row['mbit'] / 1000:g} Gbit/s{delay}"


def links() -> str:
    header = ["seconds of a step", ALONE, "DDP", *(f"`{spec}`" for spec in SPECS)]
    rows = ([_cluster(row), *(f"{median(row[name]):.2f}" for name in (ALONE, "DDP", *SPECS))] for row in LINKS.rows())
    return table(header, rows)


def full_size() -> str:
    row = FULL_SIZE.one()
    steps = (f"{row[name]:.1f} s" for name in ("measured", "predicted_for_gloo", "predicted_for_nccl"))
    header = ["step of DDP", "measured over Gloo", "predicted for Gloo", "predicted for NCCL"]
    return table(header, [[_cluster(row), *steps]])


def latency() -> str:
    def cells(row: Row) -> list[str]:
        step, without = row["late_updates"], row["without the vocabulary"]
        return [_cluster(row), f"{step:.2f} s", f"{without:.2f} s", f"{step / without:.2f}"]

    return table(["cluster", "`late_updates`", "without the vocabulary's line", "ratio"], map(cells, LATENCY.rows()))


def _relative_time_to_loss(row: Row, spec: str) -> float:
    return median(row[spec]) / median(row[ALONE]) / _efficiency(spec)


def _efficiency(spec: str) -> float:
    """Return a spec's median efficiency. `low_rank` is meant for large models, and gets its lowest figure on these."""
    if spec != "low_rank":
        return measured(spec).median
    return min(1, *(row.efficiency for row in shipped() if row.spec == spec and row.task in LANGUAGE_MODELS))


def link_limit() -> str:
    def cells(row: Row, spec: str) -> list[str]:
        step = median(row[spec])
        bounds = (f"{bound:.3f} s ({step / bound:.2f})" for bound in row["bounds"][spec].values())
        return [_cluster(row), f"`{spec}`", f"{step:.3f} s", *bounds, f"{_relative_time_to_loss(row, spec):.2f}"]

    header = ["cluster", "plan", "step", "bound of the bytes", "bound of the gradients", "time to a loss"]
    return table(header, (cells(row, spec) for row in LINK_LIMIT.rows() for spec in row["bounds"]))


def _traced_and_untraced(reverse: bool) -> tuple[float, float]:
    row = TRACING.one(reverse=reverse)
    return median(row["traced"]), median(row["untraced"])


def tracing() -> str:
    names = {False: "in the order of their use", True: "in the opposite order"}
    rows = ([name, *(f"{each:.2f} s" for each in _traced_and_untraced(reverse))] for reverse, name in names.items())
    return table(["the layers are registered", "step with the trace", "step with the observed order"], rows)


def _overhead_by_script() -> dict[str, Row]:
    return {name: row for name, row in OVERHEAD.one().items() if isinstance(row, dict)}


def overhead() -> str:
    rows = (
        [
            name,
            *(f"{1000 * row[each]:.2f} ms" for each in ("torch", "relaxc")),
            f"{row['relaxc'] / row['torch']:.3f}",
            "yes" if row["same_bits"] else "no",
        ]
        for name, row in _overhead_by_script().items()
    )
    return table(["script", "step without relaxc", "under `relaxc run`", "ratio", "same bits"], rows)


def _added(method: str) -> float:
    row = PROCESSOR.one()
    return row[method] - row[ALONE]


def processor_time() -> str:
    rows = ([f"`{spec}`", f"{1000 * _added(spec):.0f} ms", f"{_added(spec) / _added('DDP'):.2f}"] for spec in SPECS)
    ddp = ["DDP", f"{1000 * _added('DDP'):.0f} ms", "1.00"]
    return table(["exchange", "added processor time", "relative to DDP"], [ddp, *rows])


TEXTS = {text.__name__: text for text in (links, full_size, latency, link_limit, tracing, processor_time, overhead)}
SOURCES = {name: Results.of_scripts(__file__, name) for name in SCRIPTS}
PLOTS = {}
