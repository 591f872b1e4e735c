"""The tables of the counted calls and the estimated steps."""

from collections.abc import Iterable, Sequence

from benchmarks.gpu.cases import CASES, CLUSTERS, LONG_LATENCY, METHODS, MODEL_NAMES
from benchmarks.gpu.recording import HOSTS
from benchmarks.gpu.replay.rates import Cluster
from benchmarks.gpu.steps import RESULTS
from benchmarks.support.results import Row
from benchmarks.support.tables import table

COLUMNS = [(model, cluster) for model, clusters in CLUSTERS.items() for cluster in clusters]
"""The models and clusters of the plot."""
SHARDED = [name for name, method in METHODS.items() if method.is_sharded]
COUNTS = {"kernels": "kernels", "operators": "operators", "nccl_groups": "NCCL groups", "host_waits": "host waits"}
BYTES = {
    "link_bytes": "MB that a host sends over the link",
    "gloo_bytes": "MB through Gloo",
    "host_bytes": "MB through NCCL within the host",
    "late_host_bytes": "of these, after the last gradient",
}
BREAKDOWN = {
    "step": "step",
    "step_with_free_link": "step if the link took no time",
    "link": "link",
    "within_host": "messages within the host",
    "kernels": "generated kernels",
    "operators": "operators",
    "processor": "CPU",
}


def estimates_by_gpus(model: str, method: str, cluster: Cluster) -> dict[int, Row]:
    """Return the estimated milliseconds on a cluster, by the number of GPUs in a host of their recording."""
    rows = RESULTS.rows(model=model, method=method)
    return {row["gpus"]: each for row in rows for each in row["estimated_ms"] if each["cluster"] == cluster.name}


def best_estimate(model: str, method: str, cluster: Cluster) -> Row:
    """Return the estimated milliseconds from the recording with the most GPUs, or an empty row if there is none."""
    by_gpus = estimates_by_gpus(model, method, cluster)
    return by_gpus[max(by_gpus)] if by_gpus else {}


def cell(estimate: Row, names: Sequence[str] = ("step",)) -> str:
    return "; ".join(f"{estimate[name]:,.0f}" for name in names) if estimate else ""


def title(model: str, cluster: Cluster) -> str:
    return f"{MODEL_NAMES[model]}, {cluster.name}"


def by_cluster(methods: Iterable[str], columns: Sequence[tuple[str, Cluster]], *names: str) -> str:
    rows = [["the two passes (assumed)", *(f"{1e3 * cluster.compute:,.0f}" for _, cluster in columns)]]
    for method in methods:
        cells = [cell(best_estimate(model, method, cluster), names) for model, cluster in columns]
        if any(cells):
            rows.append([METHODS[method].label, *cells])
    return table(["estimated ms of a step", *(title(*column) for column in columns)], rows)


def steps() -> str:
    return by_cluster([name for name in METHODS if name not in SHARDED], COLUMNS, "step")


def synchronize() -> str:
    columns = [("llama1b", cluster) for cluster in CLUSTERS["llama1b"]]
    methods = ("ddp", "two_bits", "late_updates", "late_updates_nccl", "ring")
    return by_cluster(methods, columns, "step", "step_with_synchronize")


def sharded() -> str:
    rows = [
        [title(model, cluster), METHODS[method].label, *(cell(estimate, [name]) for name in BREAKDOWN)]
        for model, cluster in COLUMNS
        for method in SHARDED
        if cluster.latency < LONG_LATENCY and (estimate := best_estimate(model, method, cluster))
    ]
    return table(["estimated ms", "method", *BREAKDOWN.values()], rows)


def extrapolation() -> str:
    sizes = (2, 4, 8)
    rows = [
        [title(model, cluster), method.label, *(cell(by_gpus.get(gpus, {})) for gpus in sizes)]
        for model, cluster in COLUMNS
        for name, method in METHODS.items()
        if len(by_gpus := estimates_by_gpus(model, name, cluster)) > 1
    ]
    return table(["estimated ms of a step", "method", *(f"from {HOSTS} x {gpus}" for gpus in sizes)], rows)


def counts() -> str:
    rows = [
        [
            METHODS[case.method].label + (" on a long link" if case.has_long_link else ""),
            f"{case.hosts} x {case.gpus}",
            *(f"{row[name]:,}" for name in COUNTS),
            *(f"{row[name] / 1e6:,.0f}" for name in BYTES),
        ]
        for case in CASES
        for row in RESULTS.rows(case=case.name, model="llama1b")
    ]
    return table(["measured for a step of Llama-1B", "hosts x GPUs", *COUNTS.values(), *BYTES.values()], rows)
