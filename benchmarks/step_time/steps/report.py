"""The texts and the targets of the steps on an emulated accelerator."""

from collections.abc import Iterator
from statistics import median

from benchmarks.convergence.bars import LANGUAGE_MODELS
from benchmarks.convergence.specs import DEFAULT
from benchmarks.support.results import Results, Row
from benchmarks.support.tables import table
from benchmarks.support.targets import Target
from relaxc.predict.efficiency import measured, shipped

SCRIPTS = ("links", "link_limit", "tracing", "processor_time", "overhead")
LINKS, LINK_LIMIT, TRACING, PROCESSOR, OVERHEAD = Results.of_scripts(__file__, *SCRIPTS)
ALONE, SPECS = "no exchange", ("four_bits", "late_updates")
NEAR_BOUND = 1.1
DEFAULT_TO_LOSS = {1000: 1.65, 10_000: 1.1}
"""For each link rate in Mbit/s, the target for the default's time to a loss, relative to computing alone."""
LOW_RANK_TO_LOSS = 1.35
"""The same target for `low_rank` at 1 Gbit/s."""


def _cluster(row: Row) -> str:
    delay = f", {row['delay'].removesuffix('ms')} ms" if row["delay"].endswith("ms") else ""
    return f"{row['hosts']} hosts x {row['per_host']}, {row['mbit'] / 1000:g} Gbit/s{delay}"


def links() -> str:
    header = ["seconds of a step", ALONE, "DDP", *(f"`{spec}`" for spec in SPECS)]
    rows = ([_cluster(row), *(f"{median(row[name]):.2f}" for name in (ALONE, "DDP", *SPECS))] for row in LINKS.rows())
    return table(header, rows)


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


def _bounds_of_link_limit() -> Iterator[tuple[str, tuple[float, float]]]:
    """Yield each target for the plans that quantize gradients: its name, and then its bound and its measured value."""
    for row in LINK_LIMIT.rows():
        for spec in DEFAULT:
            ratio = median(row[spec]) / row["bounds"][spec]["bytes"]
            yield f"`{spec}` on {_cluster(row)}: step relative to the bound of the bytes", (NEAR_BOUND, ratio)
        to_loss = {spec: _relative_time_to_loss(row, spec) for spec in row["bounds"]}
        name = f"on {_cluster(row)}: time to a loss relative to computing alone"
        yield f"the default {name}", (DEFAULT_TO_LOSS[row["mbit"]], min(to_loss[spec] for spec in DEFAULT))
        if row["mbit"] == 1000 and "low_rank" in to_loss:
            yield f"`low_rank` {name}", (LOW_RANK_TO_LOSS, to_loss["low_rank"])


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


def targets() -> Iterator[Target]:
    (in_order, untraced), (reversed_order, untraced_reversed) = map(_traced_and_untraced, (False, True))
    bounds = {
        "`four_bits` at 10 Gbit/s and 25 ms: seconds of a step": (0.35, median(LINKS.one(delay="25ms")["four_bits"])),
        "GPT-2: traced step relative to a step in the observed order": (1.02, in_order / untraced),
        "layers out of order: untraced step relative to a traced step": (1.02, untraced_reversed / reversed_order),
        "`four_bits`: added processor time relative to DDP": (0.8, _added("four_bits") / _added("DDP")),
        **{
            f"{name}, where no plan pays: step relative to torch's": (1.01, row["relaxc"] / row["torch"])
            for name, row in _overhead_by_script().items()
        },
        **dict(_bounds_of_link_limit()),
    }
    return (Target(name, bound, value, at_most=True) for name, (bound, value) in bounds.items())


TEXTS = {text.__name__: text for text in (links, link_limit, tracing, processor_time, overhead)}
SOURCES = {name: Results.of_scripts(__file__, name) for name in SCRIPTS}
PLOTS = {}
