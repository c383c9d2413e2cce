"""Without any server, a restore is announced with what it has lost, and checks call the heartbeat."""

import json
from pathlib import Path

import pytest

from deployments.server.api import LocalPrefectServer
from tasks.base.config.release import DEFAULT_ETCD_VERSION
from tests.support.etcd.loopback import NAMES, run_loopback_cluster
from tests.support.ports import free_port
from tests.support.prefect.webhooks import Webhook

pytestmark = pytest.mark.component


def test_a_rollback_is_announced_by_a_later_check_which_calls_the_heartbeat(etcd_release_dir: Path) -> None:
    oncall, heartbeat = Webhook(), Webhook()
    receivers = (
        f"receivers:\n- {{name: oncall, severity: critical, webhook: {{url: '{oncall.url}'}}}}\n"
        f"- {{name: alive, heartbeat: true, webhook: {{url: '{heartbeat.url}'}}}}\n"
    )
    with run_loopback_cluster(etcd_release_dir, DEFAULT_ETCD_VERSION, {}, receivers) as members:
        members.etcdctl(NAMES[0], "put kept value")
        members.run("snapshot-backup")
        for number in range(3):
            members.etcdctl(NAMES[0], f"put key-{number} value")
        oncall.is_down = lambda: True
        lock_copy = members.file.with_name("lock.json")
        lock = members.file.with_name("etcd-01") / "var/lib/etcd-flows/lock"
        hook = {"name": "lock", "command": f"head -n 1 {lock} >{lock_copy}"}
        members.file.write_text(f"restore: {{before_stop: [{json.dumps(hook)}]}}\n{members.file.read_text()}")
        requester = ("--requested-by", "alice", "--reason", "bad migration")
        members.run("disaster-restore", "--snapshot", "latest", "--confirm", "demo", *requester)
        assert json.loads(lock_copy.read_text())["outage_seconds"] > 0, "checks can see that the plan stops all members"
        assert not oncall.bodies
        oncall.is_down = lambda: False
        members.check_members()

        # From a shell that lacks a secret of `serve`, a check finds no error, and does not speak for the service.
        members.file.write_text(f"{members.file.read_text()}- {{name: chat, webhook: {{secret_url: env:CHAT}}}}\n")
        server = LocalPrefectServer.from_environment(members.environment())
        server.ensure_credentials()
        server.url_file.write_text(f"http://127.0.0.1:{free_port()}/api")
        assert "this command can't notify the receiver chat" in str(members.check_members())
    (message,) = oncall.bodies
    assert message["subject"] == "A restore of an etcd cluster is complete (demo, disaster-restore)"
    assert "3 writes" in message["body"]
    assert message["body"].endswith("Requested by alice: bad migration")
    assert len(heartbeat.bodies) == 1
    for webhook in (oncall, heartbeat):
        webhook.server.shutdown()
