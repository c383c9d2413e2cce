"""Damaged files: always a cluster or a clear refusal, never a traceback, never a secret on the screen."""

import random
import re
from collections.abc import Callable

import pytest
import yaml
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tasks.base.config.cluster import Cluster
from tasks.base.config.load import ClusterFileError
from tests.support.config.cluster_files import EXAMPLES, MINIMAL, parse_cluster_text

pytestmark = pytest.mark.slow

SECRET = "Pa55/w0rd!x"
OTHER_SECRET = "zQ9-geheim"
LEAKY = f"""\
name: prod-a
hosts:
  - name: etcd-01
    address: 10.0.0.11
    ssh: {{password: {SECRET}, port: 2222}}
  - {{name: etcd-02, address: 10.0.0.12, labels: {{rack: 012}}}}
ssh:
  user: ubuntu
  sudo_password: "{SECRET}"
  jump: {{address: bastion, password: '{OTHER_SECRET}'}}
pki:
  passphrase: {OTHER_SECRET}
etcd:
  extra:
    ETCD_SOME_PASSWORD: {SECRET}
"""
BASES = [MINIMAL, (EXAMPLES / "example.yaml").read_text(), (EXAMPLES / "full.yaml").read_text(), LEAKY]
MUTATIONS = 1000
ODD_VALUES = [
    "yes", "null", "~", "0o17", "017", "1e999", ".nan", "-1", "99999999999999999999", "''", "[]", "{}", "[[]]",
    "{a: b}", "*x", "&x y", "!t v", "|", ">", "- a", "? a", "a: b", "${", "${X}", "${X:-}", "%", "@", "`",
    "2026-01-01", "12:30",
    "\"\\x00\"", "\"\\ud800\"", "٣", "\u2028", "é" * 70, "x" * 5000, "../..", "/", "::", "0.0.0.0", "<<",
]  # fmt: skip


def drop_line(text: str, rng: random.Random) -> str:
    lines = text.splitlines(keepends=True)
    del lines[rng.randrange(len(lines))]
    return "".join(lines)


def duplicate_line(text: str, rng: random.Random) -> str:
    lines = text.splitlines(keepends=True)
    line = rng.choice(lines)
    lines.insert(rng.randrange(len(lines) + 1), line)
    return "".join(lines)


def swap_lines(text: str, rng: random.Random) -> str:
    lines = text.splitlines(keepends=True)
    first, second = rng.randrange(len(lines)), rng.randrange(len(lines))
    lines[first], lines[second] = lines[second], lines[first]
    return "".join(lines)


def rename_key(text: str, rng: random.Random) -> str:
    keys = list(re.finditer(r"[A-Za-z_]+(?=:)", text))
    if not keys:
        return text
    key, other_key = rng.choice(keys), rng.choice(keys)
    word = rng.choice([key[0][:-1], key[0] + "s", key[0].upper(), other_key[0], "<<", ""])
    return text[: key.start()] + word + text[key.end() :]


def replace_value(text: str, rng: random.Random) -> str:
    values = list(re.finditer(r"(?<=: )[^\s,{}]+", text))
    if not values:
        return text
    value = rng.choice(values)
    return text[: value.start()] + rng.choice(ODD_VALUES) + text[value.end() :]


def indent_line(text: str, rng: random.Random) -> str:
    lines = text.splitlines(keepends=True)
    index = rng.randrange(len(lines))
    lines[index] = rng.choice([" ", "   ", "\t", "- "]) + lines[index]
    return "".join(lines)


def garble_character(text: str, rng: random.Random) -> str:
    index = rng.randrange(len(text))
    return text[:index] + rng.choice(":{}[],&*#?|-<>=!%@\\\"'`\t\n\x00\x85 é$") + text[index + rng.randrange(2) :]


def cut_text(text: str, rng: random.Random) -> str:
    first, second = sorted(rng.randrange(len(text)) for _ in range(2))
    return text[:first] if rng.random() < 0.3 else text[:first] + text[second:]


MUTATORS: list[Callable[[str, random.Random], str]] = [
    drop_line,
    duplicate_line,
    swap_lines,
    rename_key,
    replace_value,
    indent_line,
    garble_character,
    cut_text,
]


def mutated_file(seed: int) -> bytes:
    rng = random.Random(seed)
    text = BASES[seed % len(BASES)]
    for _ in range(rng.randint(1, 3)):
        text = rng.choice(MUTATORS)(text, rng) or "\n"
    data = bytearray(text.encode())
    if rng.random() < 0.15:
        for _ in range(rng.randint(1, 4)):
            data[rng.randrange(len(data))] = rng.randrange(256)
    return bytes(data)


def parse_error(data: bytes) -> ClusterFileError | None:
    """None if the file is a cluster; any other exception is a bug and passes through."""
    try:
        loaded = parse_cluster_text(data)
    except ClusterFileError as error:
        return error
    if not isinstance(loaded.cluster, Cluster) or not loaded.cluster.hosts:
        raise AssertionError("neither a cluster nor a refusal")
    return None


def assert_loads_or_is_refused(data: bytes, secrets: tuple[str, ...] = ()) -> bool:
    """Return whether the file is a valid cluster; fail unless it is, or is refused clearly and without secrets."""
    refusal = parse_error(data)
    problems = refusal.problems if refusal else parse_cluster_text(data).warnings
    for problem in problems:
        assert problem.line is not None
        assert 1 <= problem.line <= len(data.split(b"\n"))
        assert problem.column is None or problem.column >= 1
        assert problem.message
        str(problem).encode()
        assert not any(secret in str(problem) for secret in secrets)
    if refusal:
        assert any(problem.severity == "error" for problem in problems)
        assert not any(secret in str(refusal) for secret in secrets)
    return refusal is None


@pytest.mark.parametrize(
    "first", [0, 100, 200, *(pytest.param(first, marks=pytest.mark.extended) for first in range(300, MUTATIONS, 100))]
)
def test_mutated_files_load_or_are_refused_without_showing_secrets(first: int) -> None:
    for seed in range(first, first + 100):
        data = mutated_file(seed)
        try:
            assert_loads_or_is_refused(data, (SECRET, OTHER_SECRET))
        except Exception as error:
            raise AssertionError(f"seed {seed}: {error!r}") from error


def test_mutations_give_both_valid_files_and_many_different_errors() -> None:
    """Most mutated files must be refused, with many different errors, and some must stay valid."""
    valid_count = sum(assert_loads_or_is_refused(mutated_file(seed)) for seed in range(200))
    assert 5 < valid_count < 150
    refusals = [parse_error(mutated_file(seed)) for seed in range(200)]
    messages = {problem.message for refusal in refusals if refusal for problem in refusal.problems}
    assert len(messages) > 30


QUICK = settings(max_examples=150, suppress_health_check=[HealthCheck.too_slow])


@QUICK
@given(st.binary(max_size=300))
def test_arbitrary_bytes_never_cause_a_traceback(data: bytes) -> None:
    assert_loads_or_is_refused(data)


@QUICK
@given(st.text(max_size=300))
def test_arbitrary_text_never_causes_a_traceback(text: str) -> None:
    assert_loads_or_is_refused(text.encode("utf-8", "surrogatepass"))


TREES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=20),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=10), inner, max_size=3),
    max_leaves=8,
)
KEYS = [
    "name",
    "hosts",
    "ssh",
    "etcd",
    "pki",
    "address",
    "jump",
    "extra",
    "labels",
    "release",
    "quota",
    "password",
    "port",
]


@QUICK
@given(
    st.dictionaries(
        st.sampled_from(KEYS), TREES | st.dictionaries(st.sampled_from(KEYS), TREES, max_size=4), max_size=5
    )
)
def test_arbitrary_values_under_known_keys_never_cause_a_traceback(data: dict[str, object]) -> None:
    assert_loads_or_is_refused(yaml.safe_dump(data, allow_unicode=True).encode("utf-8", "surrogatepass"))
    content = {**yaml.safe_load(MINIMAL), **data}
    assert_loads_or_is_refused(yaml.safe_dump(content, allow_unicode=True).encode("utf-8", "surrogatepass"))


@QUICK
@given(
    st.lists(
        st.from_regex(r"[a-z0-9_][A-Za-z0-9_-]{0,20}", fullmatch=True), min_size=1, max_size=7, unique_by=str.lower
    )
)
def test_every_legal_name_makes_a_cluster(names: list[str]) -> None:
    hosts = [{"name": name, "address": f"10.0.0.{index + 1}"} for index, name in enumerate(names)]
    cluster = parse_cluster_text(yaml.safe_dump({"name": "p", "hosts": hosts}, default_style='"')).cluster
    assert [host.name for host in cluster.hosts] == names
    assert cluster.initial_cluster.count("=") == len(names)


@QUICK
@given(st.ip_addresses())
def test_ip_addresses_keep_their_meaning(address: object) -> None:
    data = yaml.safe_dump({"name": "p", "hosts": [{"name": "a", "address": str(address)}]}, default_style='"').encode()
    if assert_loads_or_is_refused(data):
        assert parse_cluster_text(data).cluster.hosts[0].listen_address == str(address)
