"""Liveness sockets for tests in which one process plays several workers."""

from relaxc.comm.failure_detector import LivenessSocket


def silent_socket() -> LivenessSocket:
    """A socket that accepts connections and never answers, like the socket of a stopped process."""
    return LivenessSocket()


def answering_socket() -> LivenessSocket:
    made = LivenessSocket()
    made.start()
    return made
