"""A typed time gives the moment that was meant, or is refused; on machines east and west of UTC."""

import re
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime

import pytest

from flows.declarations.backups import DisasterRestore, RestoreDrill, RestoreKeys, VerifySnapshots
from flows.declarations.clusters import BootstrapCluster
from flows.declarations.options import FlowOptions
from flows.runtime.option_times import check_option_times
from tasks.base.config.times import parse_future_time, parse_past_time
from tasks.data.snapshots.catalog import find_named_snapshot
from tasks.errors import InputError
from tasks.operations.undo.undo import parse_undo_range

NOW = datetime(2026, 11, 24, 14, 30, tzinfo=UTC)
TOKYO, NEW_YORK, LONDON = "JST-9", "EST5EDT,M3.2.0,M11.1.0", "GMT0BST,M3.5.0/1,M10.5.0"
SetZone = Callable[[str], None]


@pytest.fixture
def set_zone() -> Iterator[SetZone]:
    with pytest.MonkeyPatch.context() as patch:

        def set_zone(zone: str) -> None:
            patch.setenv("TZ", zone)
            time.tzset()

        yield set_zone
    time.tzset()


@pytest.mark.parametrize(
    "text",
    [
        *("2026-11-24", "14:30", "24.11.2026 14:30", "2026-11-24T25:00", "2026-11-24T14:30 CET", "", "yesterday"),
        *("0001-01-01 00:00+09:00", "2026-11-24 14:30+25:00"),
    ],
)
def test_a_text_that_could_be_misread_is_refused(text: str) -> None:
    with pytest.raises(InputError, match="is not a time"):
        parse_past_time(text, NOW)


@pytest.mark.parametrize(
    ("zone", "text"),
    [
        *(
            (TOKYO, f"2026-11-24 {time}")
            for time in ("14:30:00Z", "14:30 UTC", "23:30+09:00", "23:30 +0900", "09:30-05")
        ),
        ("UTC0", "2026-11-24T14:30"),
        (LONDON, "2026-11-24T14:30"),
        (NEW_YORK, "2026-11-24T14:30"),  # there, it is only 09:30
    ],
)
def test_a_time_with_one_possible_meaning_is_accepted(set_zone: SetZone, zone: str, text: str) -> None:
    set_zone(zone)
    assert parse_past_time(text, NOW) == NOW


@pytest.mark.parametrize(
    ("zone", "text", "problem", "spellings"),
    [
        (TOKYO, "2026-11-24 23:00", "is in the future", ["+09:00"]),
        (TOKYO, "2026-11-24 12:00", "can mean UTC or", [" UTC", "+09:00"]),
        (NEW_YORK, "2026-11-24 09:00", "can mean UTC or", [" UTC", "-05:00"]),
        (LONDON, "2026-07-01 09:00", "can mean UTC or", [" UTC", "+01:00"]),
        (NEW_YORK, "2026-11-01 01:30", "can mean UTC or", [" UTC", "-04:00", "-05:00"]),
        ("IST-5:30", "2026-11-24 19:00", "is in the future", ["+05:30"]),
        ("UTC0", "2026-11-24 14:31", "is in the future: it is now 2026-11-24 14:30:00 UTC", []),
        (TOKYO, "2026-11-24 23:31+09:00", "is in the future", []),
    ],
)
def test_any_other_time_is_refused_with_the_spellings_that_work(
    set_zone: SetZone, zone: str, text: str, problem: str, spellings: list[str]
) -> None:
    set_zone(zone)
    with pytest.raises(InputError, match=problem) as refusal:
        parse_past_time(text, NOW)
    offered = re.findall(r"'(\d{4}-[^']*)'", str(refusal.value.remedy))
    assert offered == [text + spelling for spelling in spellings]
    assert len({parse_past_time(spelling, NOW) for spelling in offered}) == len(offered)


def test_the_end_of_a_pause_has_the_same_rule_for_the_future(set_zone: SetZone) -> None:
    set_zone(NEW_YORK)
    for text, problem in (("2026-11-24 11:00", "is in the past"), ("2026-11-24 18:00", "can mean UTC or")):
        with pytest.raises(InputError, match=problem) as refusal:
            parse_future_time(text, NOW)
        assert f"'{text}-05:00'" in str(refusal.value.remedy)
    set_zone(TOKYO)
    assert parse_future_time("2026-11-24 18:00", NOW) == NOW.replace(hour=18, minute=0)


@pytest.mark.parametrize(
    "parse",
    [
        lambda text: find_named_snapshot([], f"before {text}"),
        lambda text: find_named_snapshot([], f"at {text}"),
        lambda text: parse_undo_range(f"5..{text}"),
    ],
)
def test_no_selector_takes_a_time_in_the_future(parse: Callable[[str], object]) -> None:
    with pytest.raises(InputError, match="is in the future"):
        parse("2999-01-01 00:00 UTC")


@pytest.mark.parametrize(
    "build_options",
    [
        lambda text: DisasterRestore(snapshot=f"at {text}"),
        lambda text: RestoreDrill(snapshot=f"at {text}"),
        lambda text: RestoreKeys(snapshot=f"before {text}"),
        lambda text: RestoreKeys(undo=f"5..{text}"),
        lambda text: VerifySnapshots.from_parameters({"snapshots": ("latest", f"before {text}")}),
        lambda text: BootstrapCluster.from_parameters({"from_snapshot": f"before {text}"}),
    ],
)
def test_a_form_needs_a_zone_even_on_a_worker_in_utc(
    set_zone: SetZone, build_options: Callable[[str], FlowOptions]
) -> None:
    set_zone("UTC0")
    check_option_times(build_options("2020-01-01 12:00"), is_deployed=False)
    check_option_times(build_options("2020-01-01 12:00 UTC"), is_deployed=True)
    with pytest.raises(InputError, match="has no time zone"):
        check_option_times(build_options("2020-01-01 12:00"), is_deployed=True)
    with pytest.raises(InputError, match="is in the future"):
        check_option_times(build_options("2999-01-01 12:00 UTC"), is_deployed=True)
