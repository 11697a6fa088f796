"""Chart scales, bars and labels."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta

from hypothesis import given
from hypothesis import strategies as st

from sqlalchemy_brooq.admin.stats import Series, Throughput
from sqlalchemy_brooq.web import charts

NOON = datetime(2026, 12, 1, 12, tzinfo=UTC)


def make_chart(series: Series) -> charts.Chart:
    width = timedelta(minutes=15)
    starts = [NOON + width * index for index in range(len(series.done))]
    return charts.Chart("Last hour", Throughput(width.total_seconds(), starts, {"topic": series}))


@given(st.integers(0, 10**15))
def test_axis_maximum_is_round_and_close(value: int) -> None:
    maximum = charts.round_up_axis(value)

    assert value <= maximum <= max(2 * value, 1)
    assert re.fullmatch("[124680]0*", str(maximum)) or maximum == 10 ** (len(str(maximum)) - 1)


@given(st.lists(st.tuples(*[st.integers(0, 10**6)] * 3), min_size=1, max_size=8))
def test_every_dead_job_has_a_visible_bar(counts: list[tuple[int, int, int]]) -> None:
    done, dead, canceled = (list(column) for column in zip(*counts, strict=True))
    chart = make_chart(Series(done, dead, canceled))

    heights = [
        int(bottom) - int(top)
        for bottom, top in re.findall(r"M[\d.]+ (\d+)V(\d+)h", chart.dead_plot.paths.get("dead", ""))
    ]
    assert len(heights) == sum(map(bool, dead))
    assert all(3 <= height <= charts.HEIGHT for height in heights)
    assert f"{sum(dead):,} dead" in chart.summary


def test_summary_and_labels() -> None:
    chart = make_chart(Series([1, 30, 0, 2], [0, 0, 1, 0], [0, 0, 0, 0]))

    assert chart.summary == "Last hour: 33 done, 1 dead, 0 canceled; peak of 30 per 15m at 12:15 UTC"
    assert chart.ticks == ["12:00", "12:15", "12:30", "12:45", "now"]
    assert chart.main_plot.maximum == 40
    assert [bucket.label for bucket in chart.buckets[:2]] == ["12:00 to 12:15", "12:15 to 12:30"]
