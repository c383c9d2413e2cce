"""All commands that can be repeated, each next to its floor, in several situations.

Flows also run in Prefect. That adds about the same to each, so only some do.
"""

import shlex
import sys
from collections import defaultdict
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from statistics import median
from typing import Literal, NamedTuple

import pytest

from deployments.cli.commands import demo
from tasks.base.config.cluster import Cluster
from tasks.base.config.load import load_cluster
from tasks.base.run import call_with_retries
from tasks.machines.pki.client import get_operator_client_files
from tasks.machines.ssh.errors import is_transient_host_error
from tests.lab.releases import VERSIONS, ensure_binaries
from tests.support.bench.backup_history import extend_history, run_cluster_with_bucket
from tests.support.bench.figures import describe_machine, publish_section
from tests.support.bench.measure import MEASURING, MIB, RUNS
from tests.support.bench.situations import CHANGING_KEY, connect_first_member, fill, lose_quorum, write
from tests.support.bench.terminal_run import TerminalRun, time_on_terminal
from tests.support.cli.cluster_cli import ClusterCli
from tests.support.etcd.loopback import CLI, NAMES, run_loopback_cluster
from tests.support.prefect.fixtures import server
from tests.support.s3.fixtures import running_s3
from tests.support.s3.proxy import fault_proxy
from tests.support.s3.server import REGION, S3Server

__all__ = ["running_s3", "server"]

SMALL_MIB, LARGE_MIB = max(MIB // 128, 1), max(MIB // 4, 1)
STORE_DELAY_SECONDS, STORED_SNAPSHOTS = 0.03, 30


class Floor(NamedTuple):
    """The least work that gives a similar result; its script runs in the cluster's directory.

    Python's bare start is added to it, since no command can do without that, unless it ``starts_python`` itself.
    """

    description: str
    script: str
    starts_python: bool = False


_CURL = (
    f"curl -sSf --aws-sigv4 aws:amz:{REGION}:s3 -u $S3_ID:$S3_SECRET -H x-amz-content-sha256:UNSIGNED-PAYLOAD "
    "-o response $BUCKET_URL"
)
_UNPACK = "zstd -qdf stock.db.zst"
_PYTHON = shlex.quote(sys.executable)
BARE_START = Floor("start Python", f"{_PYTHON} -c pass", starts_python=True)
PARSE = Floor("parse the YAML", f"{_PYTHON} -c \"import yaml; yaml.safe_load(open('demo.yaml'))\"", starts_python=True)
STATUS = Floor("`etcdctl endpoint status`", "etcdctl endpoint status --cluster")
#: It fails, after etcdctl's timeout for the host that is off.
STATUS_WITH_TIMEOUT = Floor(STATUS.description, f"! {STATUS.script}")
OWN_STATUS = Floor("`etcdctl endpoint status` of the survivor", "etcdctl endpoint status")
HASHES = Floor("`etcdctl endpoint status`, `hashkv`", f"{STATUS.script} && etcdctl endpoint hashkv --cluster")
GET = Floor("`etcdctl get`", f"etcdctl get {CHANGING_KEY}")
SAVE = Floor("`etcdctl snapshot save`", "etcdctl snapshot save saved.db")
LIST = Floor("`ls`", "ls -lR backups")
TAIL = Floor("`tail`", "tail -n 200 */var/log/etcd.log")
UNPACK = Floor("`zstd -d`", _UNPACK)
OPEN = Floor("`zstd -d`, `etcdutl snapshot status`", f"{_UNPACK} && etcdutl snapshot status stock.db")
RESTORE = Floor(
    "`zstd -d`, `etcdutl snapshot restore`", f"{_UNPACK} && etcdutl snapshot restore stock.db && rm -r default.etcd"
)
LIST_BUCKET = Floor("list the bucket with `curl`", _CURL)
UPLOAD = Floor("`etcdctl snapshot save`, `curl`", f"{SAVE.script} && {_CURL}/stock.db -T saved.db")
DOWNLOAD = Floor("download it with `curl`", f"{_CURL}/stock.db")


class Case(NamedTuple):
    """A command to time.

    Args:
        words: What follows ``etcd-flows``, with ``{}`` for the cluster file.
        after: What happens to the data before each run.
    """

    words: str
    floor: Floor
    in_prefect: bool = False
    exit_code: int = 0
    after: Literal["", "write", "compaction"] = ""

    @property
    def description(self) -> str:
        command = self.words.replace(" {}", "").removesuffix(SAME_DISK)
        remark = ", refused" if self.exit_code == 3 else ", after a compaction" if self.after == "compaction" else ""
        return f"`{command}`{remark}"


#: On loopback, the store is on the members' disk. `status` has no option to accept that.
SAME_DISK = " --accept same-disk"
CHECK = Case("check-cluster {}" + SAME_DISK, HASHES)
BACKUP = Case("snapshot-backup {}", SAVE, after="write")
FETCH = Case("snapshots fetch {} latest fetched.db", UNPACK)
DRILL = Case("restore-drill {}", RESTORE)
RESTORE_PLAN = Case("disaster-restore {} --snapshot latest --plan", OPEN)

SMALL_CASES = (
    BACKUP._replace(in_prefect=True),
    CHECK._replace(in_prefect=True),
    Case("status {}", HASHES, exit_code=1),
    Case("validate {}", PARSE),
    Case("disaster-restore {}", PARSE, exit_code=3),
    Case("doctor {}", STATUS),
    Case("preflight-cluster {}", STATUS),
    Case("locks {}", STATUS),
    Case("logs {}", TAIL),
    Case("etcdctl {} -- endpoint status --cluster", STATUS),
    Case(f"history {{}} {CHANGING_KEY}", GET),
    Case("snapshots list {}", LIST),
    Case("snapshots show {} latest", LIST),
    Case(f"snapshots get {{}} latest {CHANGING_KEY}", RESTORE),
    FETCH,
    Case("verify-snapshots {} --snapshot latest", OPEN),
    DRILL,
    Case("restores list {}", LIST),
    Case("bootstrap-cluster {} --plan", STATUS),
    Case("upgrade-cluster {} --plan", STATUS),
    Case("maintain-cluster {} --all --plan", STATUS),
    Case("renew-certificates {} --all --plan", STATUS),
    Case(f"replace-member {{}} {NAMES[-1]} --plan", STATUS),
    Case("prune-snapshots {} --plan", LIST),
    Case(f"restore-keys {{}} --from latest --key {CHANGING_KEY} --plan", RESTORE),
    RESTORE_PLAN,
    BACKUP._replace(after="compaction"),
)
SSH_CASES = (BACKUP, CHECK)
HOST_OFF_CASES = (Case("check-cluster {}", STATUS_WITH_TIMEOUT, exit_code=1), BACKUP)
NO_QUORUM_CASES = (
    Case("check-cluster {}", OWN_STATUS, in_prefect=True, exit_code=1),
    Case("status {}", OWN_STATUS, exit_code=1),
    Case("disaster-restore {} --plan", SAVE),
    Case("snapshot-backup {}", SAVE),
)
#: Members of this size are not asked for hashes, so each backup compares keys, as a small one does after a compaction.
LARGE_CASES = (BACKUP, CHECK._replace(floor=STATUS), FETCH, DRILL, RESTORE_PLAN)
BUCKET_CASES = (
    BACKUP._replace(floor=UPLOAD),
    CHECK._replace(floor=LIST_BUCKET),
    Case("snapshots list {}", LIST_BUCKET),
    FETCH._replace(floor=DOWNLOAD),
    RESTORE_PLAN._replace(floor=DOWNLOAD),
)


@dataclass(frozen=True)
class Operator:
    """Runs commands and scripts in the directory of a cluster file."""

    file: Path
    environ: Mapping[str, str]

    @cached_property
    def cluster(self) -> Cluster:
        return load_cluster(self.file).cluster

    def run_case(self, case: Case, **environ: str) -> TerminalRun:
        if case.after:
            write(self.cluster, compacts=case.after == "compaction")
        self.file.with_name("fetched.db").unlink(missing_ok=True)
        argv = [*CLI, *case.words.format(self.file.name).split()]
        run = time_on_terminal(argv, self.file.parent, {**self.environ, **environ})
        assert run.exit_code == case.exit_code, f"{case.words}\n{run.screen}"
        return run

    def run_script(self, script: str) -> TerminalRun:
        """Run a script that has etcdutl, and an etcdctl for the first member."""
        files = get_operator_client_files(self.cluster)
        environ = {
            "PATH": f"{ensure_binaries(VERSIONS[0])}:{self.environ['PATH']}",
            "ETCDCTL_ENDPOINTS": self.cluster.hosts[0].client_url,
            "ETCDCTL_CACERT": str(files.ca),
            "ETCDCTL_CERT": str(files.cert),
            "ETCDCTL_KEY": str(files.key),
        }
        run = time_on_terminal(["sh", "-c", script], self.file.parent, {**self.environ, **environ})
        assert run.exit_code == 0, f"{script}\n{run.screen}"
        return run

    def prepare_data(self, mib: int) -> None:
        """Fill the cluster, back it up, and write the snapshot that floors read."""
        fill(self.cluster, mib)
        if MEASURING:
            self.run_case(BACKUP)
            self.run_script("etcdctl snapshot save stock.db && zstd -q stock.db")


#: The name of a situation, the operator in it, and the commands to time until the next one is asked for.
Situations = Generator[tuple[str, Operator, Sequence[Case]]]


def small_cluster(mirror: Path, environ: dict[str, str]) -> Situations:
    with run_loopback_cluster(mirror, VERSIONS[0], environ) as members:
        demo.list_signing_key(members.file)
        operator = Operator(members.file, members.environment())
        operator.prepare_data(SMALL_MIB)
        yield "small", operator, SMALL_CASES
        lose_quorum(members)
        yield "small, no quorum", operator, NO_QUORUM_CASES


def large_cluster(mirror: Path, environ: dict[str, str]) -> Situations:
    with run_loopback_cluster(mirror, VERSIONS[0], environ) as members:
        demo.list_signing_key(members.file)
        operator = Operator(members.file, members.environment())
        operator.prepare_data(LARGE_MIB)
        yield "large", operator, LARGE_CASES


def distant_store(mirror: Path, s3: S3Server) -> Situations:
    bucket = s3.make_bucket()
    with (
        fault_proxy(s3.endpoint, s3.owner) as proxy,
        run_cluster_with_bucket(mirror, proxy.endpoint, bucket, s3.owner) as members,
    ):
        extend_history(members, s3, bucket, STORED_SNAPSHOTS)
        operator = Operator(members.file, members.environment() | {"BUCKET_URL": f"{proxy.endpoint}/{bucket}"})
        operator.prepare_data(SMALL_MIB)
        proxy.add(delay=STORE_DELAY_SECONDS)
        yield "small, distant store", operator, BUCKET_CASES


def cluster_with_ssh(product: ClusterCli) -> Situations:
    """Members on loopback share one machine, so none of their hosts can be off."""
    hosts = product.lab.boot_fresh_hosts(3)
    content = product.write_cluster_file(hosts, snapshots=product.snapshot_settings)
    product.bootstrap()
    public_key = product.run_ok("key", program=(*CLI, "snapshots")).json["public_key"]
    content["snapshots"]["signing"] = {"trusted_keys": [public_key]}  # or the check fails
    product.write(content)
    operator = Operator(product.file, product.environment())
    operator.prepare_data(SMALL_MIB)
    yield "small, SSH", operator, SSH_CASES
    hosts[-1].power_cut()
    hosts[-1].disconnect()
    with connect_first_member(operator.cluster) as client:
        # This waits for the election, which may end the first attempt.
        call_with_retries("read", client.newest_revision, is_transient_host_error)
    yield "small, SSH, one host off", operator, HOST_OFF_CASES
    product.lab.boot_fresh_hosts(0)


def measure_rows(situation: str, operator: Operator, cases: Sequence[Case], api_url: str) -> Iterator[str]:
    """Yield the row of each case. Commands and floors take turns."""
    runs = defaultdict[object, list[TerminalRun]](list)
    for _ in range(RUNS):
        for floor in dict.fromkeys([BARE_START, *(case.floor for case in cases)]):
            runs[floor].append(operator.run_script(floor.script))
        for case in cases:
            runs[case].append(operator.run_case(case))
            if case.in_prefect and api_url:
                runs[case, "Prefect"].append(operator.run_case(case, PREFECT_API_URL=api_url))
    for case in cases:
        seconds, floor_seconds, start = (
            median(run.wall for run in runs[key]) for key in (case, case.floor, BARE_START)
        )
        floor_seconds += 0.0 if case.floor.starts_python else start
        in_prefect = runs[case, "Prefect"]
        cells = (
            situation,
            case.description,
            f"{seconds:.1f}",
            f"{median(run.cpu for run in runs[case]):.1f}",
            f"{median(run.silence for run in runs[case]):.1f}",
            f"{median(run.wall for run in in_prefect):.1f}" if in_prefect else "",
            case.floor.description,
            f"{floor_seconds:.2f}",
            f"{seconds / floor_seconds:.1f} ×",
        )
        yield f"| {' | '.join(cells)} |"


@pytest.mark.timeout(3600)
@pytest.mark.usefixtures(*(["lab"] if MEASURING else ["tmp_path"]))
def test_each_command_is_timed_next_to_its_floor(
    request: pytest.FixtureRequest, etcd_release_dir: Path, tmp_path: Path
) -> None:
    environ, api_url, rows = {"PREFECT_HOME": str(tmp_path)}, "", list[str]()
    clusters = [small_cluster(etcd_release_dir, environ)]
    if MEASURING:
        api_url = request.getfixturevalue("server").url
        clusters += [
            cluster_with_ssh(request.getfixturevalue("make_product")()),
            distant_store(etcd_release_dir, request.getfixturevalue("running_s3")),
            large_cluster(etcd_release_dir, environ),
        ]
    for situations in clusters:
        with closing(situations):
            for situation, operator, cases in situations:
                rows += measure_rows(situation, operator, cases if MEASURING else cases[:1], api_url)
    publish_section(
        "All commands",
        [
            f"Three members with {SMALL_MIB} MiB (small) or {LARGE_MIB} MiB (large), on loopback unless they have SSH. "
            "The values are pieces of source code, with a mean of 1.4 KB. Without a quorum, two members have lost "
            f"their data. The store is a directory; the distant one is a bucket with {STORED_SNAPSHOTS} encrypted "
            f"backups that responds after {STORE_DELAY_SECONDS * 1000:.0f} ms. Commands run on a terminal, and the "
            "silence is the longest time in which nothing moves there. On loopback, CPU seconds include the scripts "
            "on the hosts. The seconds of each floor include the bare start of Python. "
            f"Medians of {RUNS}; {describe_machine()}.\n",
            "| cluster | command | seconds | CPU seconds | silence | in Prefect | floor | its seconds | ratio |",
            "|---|---|---|---|---|---|---|---|---|",
            *rows,
        ],
    )
