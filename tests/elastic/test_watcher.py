"""What the watcher's thread writes to the store."""

from unittest.mock import Mock, call, patch

from relaxc.elastic.watcher import CHECKS_PER_VIEW_READ, Watcher


def test_rank_0_never_publishes_the_iteration_0() -> None:
    """The 0 could arrive after the training thread's 1. If all members were then lost, the run would begin anew."""
    store = Mock(connected_at=None)
    with patch("relaxc.elastic.watcher.Poller"), patch.object(Watcher, "_leads_training", return_value=True):
        watcher = Watcher(store, Mock(), (1, 1))
        for iteration in (0, 1):
            watcher.iteration = iteration
            for _ in range(CHECKS_PER_VIEW_READ):
                watcher._check_published(Mock(view=store.published))
    assert store.set.mock_calls == [call("iteration", b"1")]
