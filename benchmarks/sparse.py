"""Compares sparseloco with `relax updates { compress = 4bit }`, which exchange once in a period of local training.

- Bytes: the size of an element of sparseloco in a message, relative to a position and a value of 32 bits each.
- Exposed time: the time that the exchange adds to a step on four hosts with links of 20 Mbit/s, with the same period.
"""

import argparse
import sys

from four_hosts import NO_EXCHANGE, exposed, on_hosts, relative_exposed
from on_hosts import Figure, show

from relaxc import pipeline
from relaxc.compiler.ir.program import Encode, Let, flattened
from relaxc.hosts.hosts import Unavailable

NETWORK, TURNS = "20Mbps, 100us", 4
UPDATES, SPARSE = "updates, 4bit", "sparseloco"


def relative_bytes() -> float:
    """The bytes of an element that sparseloco sends, relative to 8."""
    (body,) = pipeline.to_program(pipeline.to_spec(pipeline.read_spec(SPARSE), {})).bodies
    layout = next(
        s.value.codec.layout for s in flattened(body.statements) if isinstance(s, Let) and isinstance(s.value, Encode)
    )
    kept = layout.fields[0].wire.kept(layout.block)
    return layout.bytes_of(layout.block) / (8 * kept)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true")
    as_json = parser.parse_args().json
    try:
        results = on_hosts(NETWORK, [NO_EXCHANGE, UPDATES, SPARSE], TURNS)
    except Unavailable as error:
        sys.exit(f"this machine can't create hosts, so nothing was measured: {error}")
    if not as_json:
        for name in (UPDATES, SPARSE):
            print(f"{name:<15} {exposed(results, name):.3f} exposed seconds per step")
    ratio = relative_exposed(results, SPARSE, UPDATES)
    figures = [
        Figure("sparseloco: bytes of an element / 8 bytes", 0.25, relative_bytes(), True),
        Figure("sparseloco: exposed time / updates, 4bit at 20 Mbit/s", 0.5, ratio, True),
    ]
    return show(figures, as_json)


if __name__ == "__main__":
    sys.exit(main())
