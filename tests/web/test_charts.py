"""Chart scales and bars."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sqlalchemy_brooq.admin.stats import Series, Throughput
from sqlalchemy_brooq.web import charts

pytestmark = pytest.mark.extended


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
