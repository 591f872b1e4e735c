"""Fork workers from a process that has imported torch and has no threads yet.

The input has lines of JSON: [{"behaviour": name in behaviours.py, "log": path, ...}, ...], with an object for each
worker. The output of a worker goes to LOG.out and LOG.err, and its interpreter shuts down normally. The server writes a
line {"log": ..., "pid": ...} when it has started a worker, and {"log": ..., "status": ...} when one has ended
(a status of -N means that signal N killed it).
"""

import atexit
import gc
import json
import os
import select
import signal
import sys
import weakref

import behaviours


def write_event(event):
    sys.stdout.write(json.dumps(event) + "\n")
    sys.stdout.flush()


def run_worker(job):
    for fd, suffix in ((1, "out"), (2, "err")):
        os.dup2(os.open(f"{job['log']}.{suffix}", os.O_WRONLY | os.O_CREAT, 0o600), fd)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # SIGINT is ignored if pytest runs in the background
    behaviours.run(job)


def skip_operator_cleanup():
    """Skip torch's operator cleanup at exit. The cleanup takes longer than most workers spend training."""
    for finalizer, entry in list(weakref.finalize._registry.items()):
        if getattr(entry.func, "__module__", None) == "torch.library":
            finalizer.atexit = False


def main():
    atexit.unregister(gc.freeze)  # see sitecustomize.py: these workers must free their objects at exit
    behaviours.warm_up()
    skip_operator_cleanup()
    gc.freeze()  # avoids copy-on-write during each worker's first garbage collection
    alive, partial_line = {}, b""
    while True:
        if select.select([0], [], [], 0.05)[0]:
            read = os.read(0, 1 << 16)
            if not read:
                return
            *lines, partial_line = (partial_line + read).split(b"\n")
            for job in (job for line in lines for job in json.loads(line)):
                pid = os.fork()
                if pid == 0:
                    run_worker(job)
                    return
                alive[pid] = job["log"]
                write_event({"log": job["log"], "pid": pid})
        for pid in list(alive):
            found, status = os.waitpid(pid, os.WNOHANG)
            if found:
                write_event({"log": alive.pop(pid), "status": os.waitstatus_to_exitcode(status)})


if __name__ == "__main__":
    main()
