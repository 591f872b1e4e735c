"""`relaxc store`: holds the store of a run whose workers come and go."""

from __future__ import annotations

import signal

from relaxc.errors import UsageError


def store(port: int) -> int:
    """Serve a TCPStore until the process is interrupted. Raises UsageError if the port is taken."""
    from relaxc.runtime.membership.store import serve

    try:
        server = serve(port)
    except RuntimeError as error:
        raise UsageError(f"no store on port {port}: {str(error).splitlines()[0]}") from error
    address = f"ADDRESS:{server.port}"
    print(f"The store listens on port {server.port}. Workers use relaxc.membership('{address}').", flush=True)
    signal.pause()
    return 0
