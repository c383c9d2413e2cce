"""Each text in the cluster file is refused, or arrives unchanged wherever it is written.

The schema names the settings, and full.yaml has a valid value for each. Both a plain and an odd text are added to that
value. What the real parser of a file reads must then differ in that text only.
"""

import configparser
import copy
import html
import json
import random
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from markdown_it import MarkdownIt
from pydantic import ValidationError

from tasks.base.config.cluster import Cluster
from tasks.base.config.cluster_file import ClusterFile
from tasks.base.config.load import ClusterFileError
from tasks.base.messages import Command
from tasks.base.output.blocks import Text
from tasks.base.output.markdown import format_markdown
from tasks.machines.install.config import render_config_files
from tasks.operations.monitoring.alertmanager import alertmanager_fragment_path, render_alertmanager_fragment
from tasks.operations.monitoring.files import MonitoringInputs, monitoring_host, render_program_files
from tasks.operations.monitoring.programs import MONITORING_PROGRAMS, render_managed_yaml
from tests.support.config.cluster_files import EXAMPLES, load_cluster_text
from tests.support.monitoring.programs import require_program
from tests.support.skips import NOT_RUN

pytestmark = pytest.mark.component

SettingPath = tuple[str | int, ...]
SCHEMA = ClusterFile.model_json_schema()
DOCUMENT = yaml.safe_load((EXAMPLES / "full.yaml").read_text())
PLAIN = "zqz"
#: What has a meaning for one of the parsers.
PIECES = [*"%$\\\"';:#*`&|<@+. é", "%20", "%n", "%C3%A9", "$HOME", "${HOME}", "$__env{HOME}", "{{.}}", "\x01", "\n"]


def list_text_settings(schema: dict[str, Any], value: Any, path: SettingPath = ()) -> Iterator[SettingPath]:
    """List the paths in a document for which the schema allows any text."""
    schema = SCHEMA["$defs"][schema["$ref"].rpartition("/")[2]] if "$ref" in schema else schema
    for alternative in schema.get("anyOf", ()):
        yield from list_text_settings(alternative, value, path)
    if isinstance(value, dict):
        for key, item in value.items():
            if item_schema := schema.get("properties", {}).get(key) or schema.get("additionalProperties"):
                yield from list_text_settings(item_schema, item, (*path, key))
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield from list_text_settings(schema.get("items", {}), item, (*path, index))
    elif "string" in schema.get("type", "") and "enum" not in schema:
        yield path


def add_text(path: SettingPath, text: str) -> dict[str, Any]:
    """Return the example with a text added to one value, in front of an ``@`` or at its end."""
    document: dict[str, Any] = copy.deepcopy(DOCUMENT)
    section: Any = document
    for key in path[:-1]:
        section = section[key]
    start, at, end = str(section[path[-1]]).partition("@")
    section[path[-1]] = f"{start}{text}{at}{end}"
    return document


def is_accepted(path: SettingPath, text: str) -> bool:
    """Whether the setting's own validators accept the text; this is much faster than loading a file."""
    try:
        ClusterFile.model_validate(add_text(path, text), strict=False)
    except ValidationError:
        return False
    return True


def load_with(path: SettingPath, text: str) -> Cluster | None:
    """Load the example with that text; None if it is refused."""
    file_text = json.dumps(add_text(path, text), ensure_ascii=False).replace("${", "$${")  # no variable of the file
    try:
        return load_cluster_text(file_text) if is_accepted(path, text) else None
    except ClusterFileError:
        return None


def render_files(cluster: Cluster) -> dict[str, str]:
    """Return the files of the first member and of the monitoring host, by name."""
    parts = {alertmanager_fragment_path(cluster.name): render_alertmanager_fragment(cluster, monitoring_host(cluster))}
    files: list[Any] = [*render_config_files(cluster, cluster.hosts[0])]
    for program in MONITORING_PROGRAMS:
        files += render_program_files(cluster, program, MonitoringInputs({}, {}), parts, None)
    return {Path(file.path).name.replace(cluster.name, "NAME"): file.content.decode() for file in files if file.content}


def run(*argv: str | Path, **environ: str) -> str:
    result = subprocess.run(argv, env={"PATH": "/usr/bin:/bin", **environ}, capture_output=True, text=True, check=False)
    assert result.returncode == 0 or argv[0] == "systemd-analyze", result.stdout + result.stderr
    return result.stdout + result.stderr


def split_with_sh(command: str) -> list[str]:
    return run("sh", "-c", f"printf '%s\\0' {command}").split("\0")[:-1]


def parse_unit(file: Path) -> list[str]:
    """Return systemd's view of the paths in a unit, and the arguments with which it would start the program."""
    dump = run("systemd-analyze", "verify", "--man=no", "--generators=no", file, SYSTEMD_LOG_LEVEL="debug")
    (command,) = re.findall(r"-> ExecStart:\s+Command Line: (.*)", dump)
    words = split_with_sh(command)
    # Variables are expanded only at the start, by this rule of systemd.service(5).
    arguments = [re.sub(r"\$(\$)|\$\{\w+\}|^\$\w+$", r"\1", word) for word in words[1:]]
    paths = re.findall(r"\t(?:Description|EnvironmentFile|ReadWritePaths|User): (.*)", dump)
    return [words[0], *arguments, *paths]


def parse(name: str, text: str, directory: Path) -> object:
    """Return what a file means to the program that reads it."""
    file = directory / name
    file.write_text(text)
    if name.endswith(".service"):
        return parse_unit(file)
    if name.endswith(".env"):
        return sorted(run("sh", "-ac", '. "$0"; unset PWD; env -0', file).split("\0"))
    if name == "etcdctl":
        return run("sh", "-c", text.replace('exec "$real"', 'echo "$real" "$ca" "$cert" "$key"'))
    if name == "grafana.ini":
        parser = configparser.RawConfigParser()
        parser.read_string(text)
        value = parser["server"]["root_url"]
        return value[3:-3] if value.startswith('"""') else re.split("[;#]", value)[0]  # as go-ini does
    if name.endswith(".rules.yml"):
        run(require_program("promtool"), "check", "rules", file)
    if name == "alertmanager.yml":
        run(require_program("amtool"), "check-config", file)
    templates = [line for line in text.splitlines() if "{{.}}" in line and "auth_username" not in line]
    assert not templates, "of our settings, Alertmanager takes only that one literally"
    return yaml.load(text, yaml.CSafeLoader)


def choose_odd_text(path: SettingPath) -> str:
    """Return a text with as many of the pieces as the setting accepts, in a random order."""
    pieces = random.Random(str(path)).sample(PIECES, len(PIECES))

    def extend(text: str, candidates: list[str]) -> str:
        if is_accepted(path, f"zq{text}{''.join(candidates)}z"):
            return text + "".join(candidates)
        half = len(candidates) // 2
        return extend(extend(text, candidates[:half]), candidates[half:]) if half else text

    return f"zq{extend('', pieces)}z"


def to_json(value: object) -> str:
    return json.dumps(value, sort_keys=True)


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason=f"{NOT_RUN}systemd is not installed")
def test_each_text_setting_arrives_unchanged_in_the_files_of_hosts(tmp_path: Path) -> None:
    checked = set()
    for path in dict.fromkeys(list_text_settings(SCHEMA, DOCUMENT)):
        plain_cluster = load_with(path, PLAIN)
        plain_files = render_files(plain_cluster) if plain_cluster else {}
        names = [name for name, text in plain_files.items() if PLAIN in text]
        odd = choose_odd_text(path) if names else PLAIN
        if odd != PLAIN and (cluster := load_with(path, odd)):
            files = render_files(cluster)
            for name in names:
                expected = to_json(parse(name, plain_files[name], tmp_path)).replace(PLAIN, to_json(odd)[1:-1])
                assert to_json(parse(name, files[name], tmp_path)) == expected, (path, odd, name)
                checked.add(name)
    assert checked >= {"etcd.service", "etcd.env", "prometheus.service", "etcd-NAME.rules.yml", "alertmanager.yml"}


@pytest.mark.parametrize("seed", range(5))
def test_a_printed_command_has_the_same_words_in_a_shell_and_in_an_artifact(seed: int) -> None:
    pieces = [piece for piece in PIECES if piece.isprintable()]
    words = ["".join(random.Random(seed + number).sample(pieces, len(pieces))) for number in range(2)]
    command = Command("snapshots fetch", "latest", words[0], cluster=words[1])
    shown = html.unescape(MarkdownIt().render(format_markdown([Text(command)])).strip()[len("<p>") : -len("</p>")])
    assert split_with_sh(str(command)) == split_with_sh(shown) == command.argv


def test_names_that_go_takes_for_booleans_or_numbers_are_quoted() -> None:
    text = render_managed_yaml(["n", "1e3", "0o7", "08", 8, "etcd-01"])
    assert text.splitlines()[1:] == ["- 'n'", "- '1e3'", "- '0o7'", "- '08'", "- 8", "- etcd-01"]
