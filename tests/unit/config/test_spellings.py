"""What people type is understood; a spelling with two meanings is refused."""

import random
from datetime import UTC, datetime, timedelta
from itertools import islice
from operator import attrgetter
from pathlib import Path

import pytest
import yaml
from cronsim import CronSim
from prefect.client.schemas.schedules import CronSchedule

from tasks.base.config.problems import MAX_REPORTED_ERRORS, InvalidConfigValue
from tasks.base.config.schedule import expand_hashed_cron, validate_cron
from tasks.base.config.units import parse_duration, parse_size
from tasks.base.config.values import validate_server_url
from tasks.base.config.yaml_reader import YamlLoader
from tests.support.config.cluster_files import (
    MINIMAL,
    cluster_file_problems,
    cluster_text_with_hosts,
    load_cluster_text,
)

DAY = timedelta(days=1)


@pytest.mark.parametrize(
    ("text", "duration"),
    [
        ("30d", 30 * DAY),
        ("30 days", 30 * DAY),
        ("30 Days", 30 * DAY),
        ("1 week", 7 * DAY),
        ("1.5d", 1.5 * DAY),
        ("1 day 12 hours", 1.5 * DAY),
        ("1h30m", timedelta(minutes=90)),
        ("720h0m0s", 30 * DAY),
        ("90min", timedelta(minutes=90)),
        ("6mo", 186 * DAY),
        ("1 year", 366 * DAY),
    ],
)
def test_a_period_is_understood(text: str, duration: timedelta) -> None:
    assert parse_duration(text, is_retention=True) == duration


@pytest.mark.parametrize(
    ("text", "words"),
    [
        *((text, "two ways") for text in ("6m", "6M", "6 m", "1y6m", "6ms", "0.5m")),
        ("1.095 days", "decimals or thousands"),
        ("30", "needs a unit"),
        ("1d 1y", "largest first"),
        ("9999y", "longer than"),
        *((text, "not a duration") for text in ("1,095d", "1 095d", "P6M", "-1d", "6 monate", "", "٣d")),
    ],
)
def test_an_unclear_period_is_refused(text: str, words: str) -> None:
    with pytest.raises(InvalidConfigValue, match=words):
        parse_duration(text, is_retention=True)


@pytest.mark.parametrize(
    ("text", "spellings"),
    [("1y 3m", ["1y3mo", "1y3min"]), ("1440m", ["1440mo", "1440min"]), ("43200m", ["43200min"]), ("2m1w", ["2mo1w"])],
)
def test_the_hint_for_an_unclear_unit_has_the_whole_period(text: str, spellings: list[str]) -> None:
    with pytest.raises(InvalidConfigValue) as raised:
        parse_duration(text, is_retention=True)
    assert str(raised.value.hint).split("`")[1::2] == spellings


def test_m_means_minutes_where_nothing_is_kept() -> None:
    assert parse_duration("15m") == timedelta(minutes=15)


def test_months_and_years_are_never_shorter_than_in_the_calendar() -> None:
    for start in range(48):
        for months in range(1, 121):
            first, last = (
                datetime(2027 + month // 12, month % 12 + 1, 1, tzinfo=UTC) for month in (start, start + months)
            )
            assert parse_duration(f"{months}mo") >= last - first
            assert parse_duration(f"{months // 12}y {months % 12}mo") >= last - first


@pytest.mark.parametrize(
    ("text", "size"),
    [("1.5GiB", 3 << 29), ("1.5 gib", 3 << 29), ("8Gi", 8 << 30), ("2.5GB", 25 * 10**8), ("1048576", 1 << 20)],
)
def test_a_size_is_understood(text: str, size: int) -> None:
    assert parse_size(text) == size


@pytest.mark.parametrize(
    ("rest", "attribute", "value"),
    [
        ("retries: {attempts: '3'}", "retries.attempts", 3),
        ("retries: {timeout: 2m}", "retries.timeout", 120),
        ("retries: {delays: [1, '2', 500ms]}", "retries.delays", (1, 2, 0.5)),
        ("pki: {shared: 'true'}", "pki.shared", True),
        ("etcd: {log_level: WARN}", "etcd.log_level", "warn"),
        ("etcd: {memory_low: 512MiB}", "etcd.memory_low", "512M"),
        ("etcd: {auto_compaction: {retention: 2 days}}", "etcd.auto_compaction.retention", "48h"),
        ("etcd: {auto_compaction: {retention: 87600h}}", "etcd.auto_compaction.retention", "87600h"),
        ("etcd: {auto_compaction: {retention: 60m}}", "etcd.auto_compaction.retention", "60m"),
        ("snapshots: {compression: off}", "snapshots.compression", "none"),
        ("snapshots: {schedule: off}", "snapshots.schedule", None),
        ("snapshots: {schedule: 'None'}", "snapshots.schedule", None),
        ("snapshots: {schedule: '@daily'}", "snapshots.schedule", "0 0 * * *"),
        ("drill: {schedule: '0 3 ? * sun'}", "drill.schedule", "0 3 * * sun"),
        ("pki: {state_dir: 2027}", "pki.state_dir", Path("/srv/clusters/2027")),
        ("pki: {state_dir: ./s3:/bucket}", "pki.state_dir", Path("/srv/clusters/s3:/bucket")),
    ],
)
def test_a_setting_is_understood(rest: str, attribute: str, value: object) -> None:
    assert attrgetter(attribute)(load_cluster_text(f"{MINIMAL}{rest}\n")) == value


@pytest.mark.parametrize(
    ("keys", "attribute", "value"),
    [
        ("name: a, address: a, client_port: '12379'", "client_port", 12379),
        ("name: a, address: a, ssh: {sudo: no}", "ssh.sudo", "none"),
        ("name: a, address: a, ssh: {sudo: yes}", "ssh.sudo", "auto"),
        ("name: 010, address: a", "name", "010"),
        ("name: 2026-01-01, address: a", "name", "2026-01-01"),
        ("name: a, address: 1:2:3:4:5:6:7:8", "address", "1:2:3:4:5:6:7:8"),
    ],
)
def test_a_setting_of_a_host_is_understood(keys: str, attribute: str, value: object) -> None:
    assert attrgetter(attribute)(load_cluster_text(cluster_text_with_hosts(keys)).hosts[0]) == value


def test_a_file_that_is_written_again_keeps_text_that_looks_like_numbers() -> None:
    document = yaml.load("[010, 1.10, 2026-01-01, 1:2:3, 22, 0.5]", Loader=YamlLoader)  # noqa: S506 - a SafeLoader
    assert document == ["010", "1.10", "2026-01-01", "1:2:3", 22, 0.5]


@pytest.mark.parametrize("endpoints", ["a:2379,b:2379", "a:2379, b:2379,", "[a:2379, B:2379/]", "['a:2379,b:2379']"])
@pytest.mark.parametrize(("certificate", "scheme"), [("", "http"), ("client_certificate: {ca: ca.crt}", "https")])
def test_endpoints_are_read_as_etcdctl_reads_them(endpoints: str, certificate: str, scheme: str) -> None:
    cluster = load_cluster_text(f"name: k\nendpoints: {endpoints}\n{certificate}")
    assert [member.client_url for member in cluster.endpoints] == [f"{scheme}://a:2379", f"{scheme}://b:2379"]


@pytest.mark.parametrize(
    "place",
    [
        "s3://bucket/prefix",
        "GS://bucket",
        "s3:/bucket",
        "remote:bucket",
        "https://user:hunter2@example.com/x",
        "file:///srv/backups",
        "/srv/s3://bucket",
        "backup@nas:/srv",
        r"\\nas\backups",
        "//nas/backups",
        "bucket.s3.eu-central-1.amazonaws.com/etcd",
        "account.blob.core.windows.net",
        r"C:\backups",
        "arn:aws:s3:::bucket",
        "$HOME/backups",
    ],
)
@pytest.mark.parametrize(
    "rest",
    [
        "snapshots: {stores: [{name: a, directory: PLACE}]}",
        "pki: {state_dir: PLACE}",
        "etcd: {release: {cache: PLACE}}",
        "monitoring: {textfile_directory: PLACE}",
    ],
)
def test_a_place_that_is_no_path_on_this_machine_is_refused(rest: str, place: str) -> None:
    problems = cluster_file_problems(MINIMAL + rest.replace("PLACE", f"'{place}'"))
    assert any("not a URL" in problem.message or "${NAME}" in problem.message for problem in problems)
    assert "hunter2" not in str(problems)


@pytest.mark.parametrize(
    ("schedule", "words"),
    [
        ("0 24 * * *", "the hour"),
        ("60 * * * *", "the minute"),
        ("H/0 * * * *", "the minute"),
        ("0 22-2 * * *", "the hour"),
        ("0 0 * * sunday", "the day of the week"),
        ("0 0 30 2 *", "may not have that day"),
        ("0 0 31 H *", "may not have that day"),
        ("0 0 0 * * *", "five fields"),
        ("@reboot", "five fields"),
    ],
)
def test_an_impossible_schedule_is_refused(schedule: str, words: str) -> None:
    (problem,) = cluster_file_problems(f"{MINIMAL}snapshots: {{schedule: '{schedule}'}}")
    assert words in problem.message


def test_prefect_and_the_check_read_every_accepted_schedule() -> None:
    values = "H h L * * * 0 1 2 5 7 12 23 28 30 31 59 jan FEB dec sun MON sat".split()  # noqa: SIM905
    rng, accepted_count = random.Random(1), 0
    for _ in range(3000):
        fields = ["*"] * 5
        for index in rng.sample(range(5), 2):
            form = rng.choice(["{}", "{}", "{}-{}", "{},{}", "{}/{}", "{}-{}/{}"])
            fields[index] = form.format(*rng.choices(values, k=3))
        try:
            cron = expand_hashed_cron(validate_cron(" ".join(fields)), str(rng.random()), "backup")
        except InvalidConfigValue:
            continue
        accepted_count += 1
        assert cron
        CronSchedule(cron=cron)
        assert len(list(islice(CronSim(cron, datetime(2027, 1, 1, tzinfo=UTC)), 2))) == 2, cron
    assert accepted_count > 100


@pytest.mark.parametrize(
    ("rest", "words"),
    [
        ("x: [" + "a," * 400_000 + "]", "more than 10,000 keys and values"),
        ("x: &x " + "a" * 20_000 + "\ny: [" + "*x," * 100 + "]", "more than 1 MiB of text"),
        ("x: &x {}\ny: &y {<<: [" + "*x," * 200 + "]}\nz: [" + "*y," * 200 + "]", "more than 10,000 keys and values"),
        ("x: " + "${A}" * 1000, "more than 100 problems"),
    ],
    ids=["values", "repeated text", "repeated merges", "problems"],
)
def test_a_file_past_a_limit_is_refused_with_a_short_list(rest: str, words: str) -> None:
    problems = cluster_file_problems(MINIMAL + rest)
    assert any(words in problem.message for problem in problems)
    assert len(problems) <= MAX_REPORTED_ERRORS + 1


@pytest.mark.parametrize("url", ["http://169.254.7.1:9000", "http://0.0.0.0:9000", "http://[fd00::1]:9000"])
def test_a_store_may_have_an_address_that_a_member_may_not(url: str) -> None:
    assert validate_server_url(url) == url


def test_endpoints_in_one_text_are_checked_only_up_to_their_limit() -> None:
    problems = cluster_file_problems("name: a\nendpoints: " + "a," * 5000)
    assert {problem.key for problem in problems} <= {"hosts", *(f"endpoints[{index}]" for index in range(51))}
    (problem,) = cluster_file_problems("name: a\nendpoints: " + ",".join(f"a:{port}" for port in range(1, 60)))
    assert problem.message == "more than 50 entries"


def test_a_file_with_too_many_values_is_not_read_to_its_end() -> None:
    (problem,) = cluster_file_problems(MINIMAL + "x:\n" + "- a\n" * 20_000 + "[ not YAML")
    assert "more than 10,000" in problem.message


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (f"```yaml\n{MINIMAL}```\n", "fence of a code block"),
        (MINIMAL.replace("name: prod", "name:\xa0prod"), "no-break space"),
        (MINIMAL + "pki: {state_dir: “/srv/state”}", "left double quotation mark"),
    ],
)
def test_what_copying_from_a_page_has_added_is_named(text: str, words: str) -> None:
    assert any(words in problem.message for problem in cluster_file_problems(text))
