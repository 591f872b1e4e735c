"""When relaxc ends a process. The test calls `_poll` itself, with negative time limits that have always expired."""

from unittest.mock import Mock, patch

import pytest

from relaxc.elastic.process_end import ProcessEnd
from relaxc.elastic.verdicts import Limits


@pytest.mark.parametrize("terminated_at", [None, 0.0], ids=["evicted", "preempted"])
def test_a_process_is_not_ended_within_a_save(terminated_at: float | None) -> None:
    with patch("relaxc.elastic.process_end.Poller"), patch("relaxc.elastic.process_end.terminate") as terminate:
        end = ProcessEnd(Limits(-0.5, -0.5), lambda: True, lambda: False, Mock())
        end.save, end.terminated_at, end._is_stuck = Mock(), terminated_at, lambda: True
        with end.saving():
            end._poll()
        assert not terminate.called
        end._poll()
        assert terminate.called
