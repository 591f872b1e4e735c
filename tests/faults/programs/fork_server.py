"""Fork workers from a process that has imported torch and has no threads yet.

The input has lines of JSON: [{"behaviour": name in behaviours.py, "log": path, ...}, ...], with an object for each
worker. The output of a worker goes to LOG.out and LOG.err, and it ends as any Python process does. The server writes a
line {"log": ..., "pid": ...} when it has started a worker, and {"log": ..., "status": ...} when one has ended
(negative: the signal).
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


def say(what):
    sys.stdout.write(json.dumps(what) + "\n")
    sys.stdout.flush()


def become(job):
    for number, suffix in ((1, "out"), (2, "err")):
        os.dup2(os.open(f"{job['log']}.{suffix}", os.O_WRONLY | os.O_CREAT, 0o600), number)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a suite in the background starts with it ignored
    behaviours.run(job)


def skip_operator_cleanup():
    """Keep torch from unregistering its operators at exit, which takes longer than the training of most workers."""
    for finalizer, entry in list(weakref.finalize._registry.items()):
        if getattr(entry.func, "__module__", None) == "torch.library":
            finalizer.atexit = False


def main():
    atexit.unregister(gc.freeze)  # see sitecustomize.py: these workers must free their objects at exit
    behaviours.warm_up()
    skip_operator_cleanup()
    gc.freeze()  # or each worker would copy the memory of all modules in its first collection
    alive, rest = {}, b""
    while True:
        if select.select([0], [], [], 0.05)[0]:
            read = os.read(0, 1 << 16)
            if not read:
                return
            *lines, rest = (rest + read).split(b"\n")
            for job in (job for line in lines for job in json.loads(line)):
                pid = os.fork()
                if pid == 0:
                    become(job)
                    return
                alive[pid] = job["log"]
                say({"log": job["log"], "pid": pid})
        for pid in list(alive):
            found, status = os.waitpid(pid, os.WNOHANG)
            if found:
                say({"log": alive.pop(pid), "status": os.waitstatus_to_exitcode(status)})


if __name__ == "__main__":
    main()
