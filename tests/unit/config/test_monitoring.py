"""The monitoring section: where metrics are shown, and what is refused."""

import pytest

from tests.support.config.cluster_files import (
    MINIMAL,
    cluster_file_problems,
    cluster_text_with_hosts,
    load_cluster_text,
    parse_cluster_text,
)

MONITORED = "monitoring: {}\n"


def test_without_the_section_metrics_stay_on_loopback() -> None:
    assert [host.scrape_url for host in load_cluster_text(MINIMAL).hosts] == ["http://127.0.0.1:2381"] * 3
    assert load_cluster_text(MINIMAL + "monitoring:\n").hosts == load_cluster_text(MINIMAL).hosts


@pytest.mark.parametrize(
    ("host", "url"),
    [
        ("address: 10.0.0.1", "http://10.0.0.1:2381"),
        ("address: 10.0.0.1, listen_address: 10.1.0.1", "http://10.1.0.1:2381"),
        ("address: 10.0.0.1, listen_address: 0.0.0.0", "http://10.0.0.1:2381"),
        ("address: a.example.com, listen_address: 10.1.0.1", "http://10.1.0.1:2381"),
        ("address: a.example.com, metrics_address: 10.9.0.1, metrics_port: 9000", "http://10.9.0.1:9000"),
        ("address: 'fd00::1'", "http://[fd00::1]:2381"),
    ],
)
def test_metrics_are_scraped_at_an_ip_address_of_the_host(host: str, url: str) -> None:
    (member,) = load_cluster_text(cluster_text_with_hosts(f"name: a, {host}", rest=MONITORED)).hosts
    assert member.scrape_url == url


def test_https_and_extensive_metrics_can_be_selected() -> None:
    cluster = load_cluster_text(MINIMAL + "monitoring: {metrics: {scheme: https, detail: extensive}}\n")
    assert cluster.hosts[0].scrape_url == "https://10.0.0.11:2381"
    assert cluster.hosts[0].metrics_url == "http://127.0.0.1:2381"
    assert cluster.metrics_detail == "extensive"


@pytest.mark.parametrize(
    ("host", "rest", "words"),
    [
        ("address: a.example.com", MONITORED, "required, since neither address nor listen_address"),
        ("address: 10.0.0.1, metrics_address: 0.0.0.0", MONITORED, "can't be all addresses"),
        ("address: 127.0.0.1", "monitoring: {metrics: {scheme: https}}\n", "another address for https"),
        ("address: 10.0.0.1, metrics_port: 2379", MONITORED, "used twice"),
    ],
)
def test_an_unusable_metrics_address_or_port_is_refused(host: str, rest: str, words: str) -> None:
    problems = cluster_file_problems(cluster_text_with_hosts(f"name: a, {host}", rest=rest))
    assert any(words in str(problem) and problem.key.startswith("hosts[0].metrics_") for problem in problems), problems


def test_without_the_section_metrics_are_served_only_on_an_address_that_is_named() -> None:
    hosts = "[{name: a, address: 10.0.0.1, metrics_address: 10.9.0.1}, {name: b, address: 10.0.0.2}]"
    cluster = parse_cluster_text(f"name: a\nhosts: {hosts}\n").cluster
    assert [host.scrape_url for host in cluster.hosts] == ["http://10.9.0.1:2381", "http://127.0.0.1:2381"]


def test_a_broken_address_is_reported_once() -> None:
    problems = cluster_file_problems(cluster_text_with_hosts("name: a, address: 10.0.0.300", rest=MONITORED))
    assert [problem.key for problem in problems] == ["hosts[0].address"]
