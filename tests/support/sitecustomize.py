"""Makes garbage collections rare in every Python process of the tests. With the default they took a tenth of the time.

Python imports this module when it starts, because conftest.py adds this folder to PYTHONPATH.
"""

import atexit
import gc

gc.set_threshold(200_000)
atexit.register(gc.freeze)  # skips the collections at exit; the programs of tests/faults undo this
