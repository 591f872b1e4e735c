"""The tables and the targets of steps on slow and long links."""

from collections.abc import Iterator

from benchmarks.support.results import Results
from benchmarks.support.tables import table
from benchmarks.support.targets import Target
from relaxc.tools.hosts.hosts import Link

EXCHANGES, LONG_LINKS, SHARDED, SHARDED_MEMORY = Results.of_scripts(
    __file__, "exchange_time", "long_links", "sharded_step_time", "sharded_memory"
)
HSDP, NO_EXCHANGE, EXACT = "HSDP", "no exchange", "relax gradients"


def exchange() -> str:
    rows = [
        (
            Link.parse(row["network"]),
            *(f"{row[way]:.3f} s" for way in ("all_reduce", "8bit", "without_codec")),
            f"{row['all_reduce'] / row['8bit']:.2f}",
        )
        for row in EXCHANGES.rows()
    ]
    return table(["link", "all-reduce in f32", "`8bit`", "the same messages without a codec", "speed-up"], rows)


def long_links() -> str:
    header = ["lost packets", "DDP", "`relax gradients` over 8 connections", "4-bit gradients over one"]
    rows = [
        (
            f"{100 * Link.parse(row['network']).loss:g} %",
            *(f"{row[way]:.2f} s" for way in ("DDP", "8 connections", "4bit")),
        )
        for row in LONG_LINKS.rows()
    ]
    intro = "This is the time of a step of a model with 16.8 MB of gradients, on two hosts at 200 Mbit/s with 25 ms:"
    return f"{intro}\n\n{table(header, rows)}"


def sharded() -> str:
    seconds = SHARDED.one()["seconds"]
    names = {HSDP: "PyTorch's hybrid sharding (HSDP)", NO_EXCHANGE: "no exchange between the hosts"}
    rows = [
        (names.get(way, f"`{way}`"), f"{step:.2f} s", f"{step / seconds[HSDP]:.2f}") for way, step in seconds.items()
    ]
    intro = "This is the time of a step of a sharded model of 17 MB, on two hosts at 100 Mbit/s with two shards each:"
    return f"{intro}\n\n{table(['exchange', 'step', 'relative to HSDP'], rows)}"


def megabytes(spec: str) -> int:
    return SHARDED_MEMORY.one(spec=spec)["megabytes"]


def sharded_memory() -> str:
    return (
        f"With a model of 100 MB and AdamW, a rank needs {megabytes(EXACT)} MB of host memory with `{EXACT}`, and "
        f"{megabytes(HSDP)} MB with HSDP."
    )


def targets() -> Iterator[Target]:
    for network, bound in (("100Mbps", 3.6), ("1Gbps", 3.2)):
        row, name = EXCHANGES.one(network=network), f"`8bit` at {Link.parse(network)}"
        yield Target(f"{name}: speed-up over all-reduce", bound, row["all_reduce"] / row["8bit"])
        yield Target(f"{name}: speed relative to its messages alone", 0.85, row["without_codec"] / row["8bit"])
        yield Target(f"{name}: counted / predicted bytes", 1.08, row["counted_bytes"] / row["predicted_bytes"], True)
    clean, lossy = LONG_LINKS.rows()
    yield Target("`4bit` on a long link: step relative to DDP", 0.3, clean["4bit"] / clean["DDP"], True)
    yield Target("`4bit` with lost packets: step relative to DDP", 0.1, lossy["4bit"] / lossy["DDP"], True)
    yield Target("8 connections with lost packets: speed-up over DDP", 2, lossy["DDP"] / lossy["8 connections"])
    yield from sharded_targets()


def sharded_targets() -> Iterator[Target]:
    seconds = SHARDED.one()["seconds"]
    bounds = {EXACT: 1.05, f"{EXACT} {{ compress = 8bit }}": 0.45, f"{EXACT} {{ compress = 4bit }}": 0.35}
    for spec, bound in bounds.items():
        yield Target(f"`{spec}`, sharded: step relative to HSDP", bound, seconds[spec] / seconds[HSDP], True)
    updates = "relax updates { every = 10, compress = 4bit }"
    waiting = (seconds[updates] - seconds[NO_EXCHANGE]) / (seconds[HSDP] - seconds[NO_EXCHANGE])
    yield Target(f"`{updates}`, sharded: waiting time relative to HSDP", 0.15, waiting, True)
    yield Target(f"`{EXACT}`, sharded: memory relative to HSDP", 1.1, megabytes(EXACT) / megabytes(HSDP), True)


TEXTS = {"exchange": exchange, "long_links": long_links, "sharded": sharded, "sharded_memory": sharded_memory}
PLOTS = {}
