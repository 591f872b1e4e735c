"""Timelines: busy times, clipping and merging."""

from relaxc.predict.simulator.timeline import Activity, busy, clip_spans, limiting_lane, merge_spans


def link(start: float, end: float, bucket: int = 0) -> Activity:
    return Activity("link", start, end, "", bucket)


def test_overlapping_spans_count_once() -> None:
    assert busy([link(0, 2), link(1, 3), link(5, 6), Activity("encode", 0, 9, "")], "link") == 4


def test_the_limiting_lane_is_busy_while_the_loop_waits() -> None:
    compute, hidden = Activity("compute", 0, 5, ""), link(0, 6)
    assert limiting_lane([compute, hidden, Activity("latency", 6, 8, "")], 8) == "latency"
    assert limiting_lane([compute, hidden], 6) == "link"
    assert limiting_lane([compute, link(0, 5.2)], 5.2) == "compute"


def test_spans_are_clipped_to_windows() -> None:
    found = clip_spans([link(0.5, 2.5), link(2.6, 2.7)], [(0, 1), (1, 2), (2, 3)])
    assert [[(s.start, s.end) for s in one] for one in found] == [[(0.5, 1)], [(1, 2)], [(2, 2.5), (2.6, 2.7)]]


def test_spans_before_all_windows_are_left_out() -> None:
    assert clip_spans([link(0, 0.5)], [(1, 2)]) == [[]]


def test_neighbouring_spans_of_a_bucket_are_merged() -> None:
    assert merge_spans([link(0, 1), link(1.05, 2), link(1, 2, 1), link(3, 4)], 0.1) == [
        link(0, 2), link(1, 2, 1), link(3, 4),
    ]  # fmt: skip
