"""The threads that poll the store end before Python does."""

import subprocess
import sys

import pytest

POLLS_AT_EXIT = """
import threading
from relaxc.comm.poller import Poller

class Owner:
    def poll(self):
        is_polling.set()
        while not poller._stopped:
            threading.Event().wait(0.01)
        print("the call has returned")
        return 0.0

is_polling, owner = threading.Event(), Owner()
poller = Poller("test", owner.poll)
poller.start()
is_polling.wait()
"""


@pytest.mark.slow
def test_python_ends_only_after_the_call_of_a_poller() -> None:
    # A thread that returns from torch while Python exits would abort the process.
    ended = subprocess.run([sys.executable, "-c", POLLS_AT_EXIT], capture_output=True, text=True, check=True)
    assert ended.stdout == "the call has returned\n"
