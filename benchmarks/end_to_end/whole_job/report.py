"""The table of whole jobs against their predictions."""

from benchmarks.support.results import Results, Row
from benchmarks.support.tables import table
from relaxc.base.units import format_bytes
from relaxc.predict.efficiency import PERIODS, period_in
from relaxc.tools.hosts.hosts import Link

(JOBS,) = Results.of_scripts(__file__, "jobs")


def _cells(row: Row) -> list[object]:
    seconds, sent = sum(row["seconds"]), sum(row["bytes"])
    setting = [f"{row['model']}, {Link.parse(row['network'])}", row["loop"], period_in(row["spec"]) or PERIODS[0]]
    time = [f"{seconds:.1f} s", f"{seconds / row['predicted_seconds']:.2f}"]
    return [*setting, *time, format_bytes(sent), f"{sent / row['predicted_bytes']:.2f}"]


def jobs() -> str:
    header = ["model and link", "loop", "period", "time", "relative to the prediction", "bytes", "relative"]
    return table(header, map(_cells, JOBS.rows()))


TEXTS = {"jobs": jobs}
SOURCES = {"jobs": [JOBS]}
PLOTS = {}
