"""`relaxc store`: holds the store of a run whose workers come and go."""

from __future__ import annotations

import signal
import sys

from relaxc.cli import reachability
from relaxc.errors import UsageError


def store(port: int, bind: str | None = None) -> int:
    """Serve a TCPStore until the process is interrupted, on the address `bind` or else on all addresses.

    Raises UsageError if the port is taken, or the address is not one of this host.
    """
    from relaxc.elastic.store import serve

    host = (bind or "").strip("[]")
    try:
        server = serve(port, reachability.listen(host, port) if host else None)
    except (OSError, RuntimeError) as error:
        raise UsageError(f"no store on port {port} of {bind or 'this host'}: {str(error).splitlines()[0]}") from error
    try:
        reachability.serve(host, server.port)
    except (OSError, OverflowError) as error:
        sys.stderr.write(f"`relaxc doctor --store` gets no answer on port {server.port + 1}: {error}\n")
    address = f"{bind or 'ADDRESS'}:{server.port}"
    where = address if bind else f"port {server.port} of all addresses"
    print(f"The store listens on {where}. Workers use relaxc.membership('{address}').", flush=True)
    signal.pause()
    return 0
