"""The means by which a test and its workers wait for each other, and by which a test shortens timeouts."""

import contextlib
import dataclasses
import json
import pkgutil
import threading
import time
from datetime import timedelta
from pathlib import Path

import torch
from waiting import until
from worker_processes import NEVER

import relaxc
from relaxc.comm import process_groups


class Log:
    """The events of a worker as lines of JSON, and the values that the test has told the worker."""

    def __init__(self, path):
        self._path = Path(path)

    def __call__(self, event, **more):
        with self._path.open("a") as file:
            file.write(json.dumps({"event": event, **more}) + "\n")

    def told(self, name):
        path = Path(f"{self._path}.{name}")
        return json.loads(path.read_text()) if path.exists() else None

    def wait_for(self, name):
        until(lambda: self.told(name))


def patch(values):
    """Set attributes, each of which is given by its full name."""
    for name, value in values.items():
        owner, _, attribute = name.rpartition(".")
        setattr(pkgutil.resolve_name(owner), attribute, value)


def call_before(name, act, is_due):
    """Call `act` before the first call of the function `name` for which `is_due()` is true."""
    function, has_acted = pkgutil.resolve_name(name), False

    def called(*arguments):
        nonlocal has_acted
        if not has_acted and is_due():
            has_acted = True
            act()
        return function(*arguments)

    patch({name: called})


def set_gloo_timeout(group, seconds):
    group._get_backend(torch.device("cpu"))._set_default_timeout(timedelta(seconds=seconds))


def set_collective_timeout(seconds):
    """Change the `timeout` of attach for the collective calls that start from now on."""
    for group in list(process_groups._groups):
        set_gloo_timeout(group, seconds)


# --- runs that aren't elastic


def set_timeout(relaxed, seconds):
    """Shorten the `timeout` of attach. Gloo can't change it for single messages, so end these waits as Gloo would."""
    connection = relaxed._worker.connection
    gloo = connection.groups.control._get_backend(torch.device("cpu"))
    assert gloo.options._timeout.total_seconds() == connection.groups.detector.heartbeat_timeout == NEVER
    set_collective_timeout(seconds)
    check = connection.failures.raise_if_failed

    def time_out_and_check():
        wait = connection.failures._wait
        if wait is not None and time.monotonic() - wait.since > seconds + 1:  # after a collective call has timed out
            connection.groups.abort()
        check()

    connection.failures.raise_if_failed = time_out_and_check


def wait_until_all_are_ready(job, relaxed):
    """Wait until each worker has come here, and has had an answer from the liveness sockets of all others.

    Without an earlier answer, a refused connection would not show that a process has ended.
    """
    detector = relaxed._worker.connection.groups.detector

    def knows_all():
        unknown = [rank for rank in detector.others if detector.tracker[detector.processes[rank]].answer is None]
        detector.ask_soon(unknown)
        return not unknown

    until(knows_all)
    Path(f"{job['log']}.ready").touch()
    until(lambda: all(Path(f"{log}.ready").exists() for log in job["logs"]))


# --- elastic runs


@dataclasses.dataclass
class Limits:
    """Replaces the limits of a membership, which can't be changed."""

    heartbeat_timeout: float
    timeout: float

    def __iter__(self):
        return iter((self.heartbeat_timeout, self.timeout))


def join_run(job, log, min_workers, **options):
    """Return a membership whose limits follow `Run.limit`."""
    patch({"relaxc.elastic.membership.Limits": Limits, "relaxc.elastic.store.CALL_TIMEOUT": NEVER})
    membership = relaxc.membership(
        job["address"],
        min_workers=job.get("min_workers", min_workers),
        heartbeat_timeout=NEVER,
        timeout=NEVER,
        **options,
    )
    threading.Thread(target=_follow_limits, args=(membership, log), daemon=True).start()
    return membership


def _follow_limits(membership, log):
    applied = None
    while True:
        if (limits := log.told("limits")) != applied:
            membership.limits.heartbeat_timeout = membership.replica._heartbeat_timeout = limits["heartbeat_timeout"]
            membership.limits.timeout = membership.watcher._timeout = limits["timeout"]
            membership.watcher.store._call_timeout = limits["store_call"]
            log("limits", **(applied := limits))
        time.sleep(0.1)


def agreed(job, name, iteration):
    """Return the `iteration` of the worker that has first called this function with `name`.

    The test can't choose a future iteration, since the workers might pass it before they have read it.
    """
    path = job["folder"] / name
    with contextlib.suppress(FileExistsError):
        path.symlink_to(str(iteration))
    return int(str(path.readlink()))


def last_iteration(job, soon):
    """Return the number of iterations after which the run ends. It is infinite until the test calls `Run.end`.

    `soon` is this worker's proposal. It must be further ahead than any other worker can be.
    """
    ending = job["folder"] / "ending"
    if not ending.is_symlink():
        return float("inf")
    return agreed(job, "end", soon + int(str(ending.readlink())))


def is_armed(job):
    return (job["folder"] / "armed").exists()
