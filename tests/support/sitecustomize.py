"""Raises the threshold of garbage collection in subprocesses. With the default, it took a tenth of the tests' time.

Python imports this module when it starts, because conftest.py adds this folder to PYTHONPATH.
"""

import atexit
import gc

gc.set_threshold(200_000)
atexit.register(gc.freeze)  # skips the collections at exit; the scripts of scripts/faults/ undo this
