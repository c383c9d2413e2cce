"""A message waits until its receiver has accepted it, in order, and holds up no other receiver."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path

import pytest

from deployments.cli.commands.test_receivers import ReceiverTestReport
from flows.declarations.backups import DisasterRestore
from flows.declarations.clusters import CheckCluster
from flows.runtime.heartbeat import call_heartbeats
from flows.runtime.notifications import announce_report, notify_at_end
from tasks.base.config.cluster import Cluster
from tasks.base.config.current_cluster import use_cluster
from tasks.base.config.load import load_cluster
from tasks.base.config.monitoring import MonitoringSettings, SlackSettings
from tasks.base.config.secrets import SecretRef
from tasks.base.notifications import delivery
from tasks.base.notifications.delivery import LocalQueue, deliver_messages, list_senders, queue_notification
from tasks.base.notifications.sending import NotAnswered
from tasks.base.output.incidents import Notification, Severity
from tasks.base.run import Run
from tasks.errors import CommandFailed
from tasks.health.checks.receivers import receiver_finding
from tests.support.config.cluster_files import MINIMAL
from tests.support.monitoring.plans import make_monitored_cluster
from tests.support.ports import free_port
from tests.support.prefect.webhooks import Webhook


@dataclass
class Site:
    cluster: Cluster
    chat: Webhook
    pager: Webhook
    heartbeat: Webhook

    def queue(self, *subjects: str, severity: Severity = "critical") -> None:
        for subject in subjects:
            message = Notification(subject=subject, body="", cluster="prod-a", severity=severity, status="open", id="")
            queue_notification(LocalQueue(self.cluster), self.cluster, message)

    def deliver(self, patience_seconds: float = 0) -> list[str]:
        """Return the refusals of the messages that still wait."""
        waiting = deliver_messages(LocalQueue(self.cluster), list_senders(self.cluster), patience_seconds)
        return [message.refusal for message in waiting]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    chat, pager, heartbeat = webhooks = Webhook(), Webhook(), Webhook()
    file = tmp_path / "prod-a.yaml"
    file.write_text(
        f"{MINIMAL}pki: {{state_dir: {tmp_path}/state}}\nreceivers:\n- {{name: chat, webhook: {{url: '{chat.url}'}}}}\n"
        f"- {{name: pager, severity: critical, webhook: {{url: '{pager.url}'}}}}\n"
        f"- {{name: alive, heartbeat: true, webhook: {{url: '{heartbeat.url}'}}}}\n"
    )
    yield Site(load_cluster(file).cluster, *webhooks)
    with ThreadPoolExecutor() as pool:
        pool.map(lambda webhook: webhook.server.shutdown(), webhooks)


def list_subjects(webhook: Webhook) -> list[str]:
    return [message["subject"] for message in webhook.bodies]


def test_a_refused_message_arrives_later_in_order_and_holds_up_no_other_receiver(site: Site) -> None:
    site.chat.is_down = lambda: not site.chat.refused  # only the first attempt fails, so the second could overtake it
    site.queue("fault", "end")
    site.queue("minor", severity="warning")
    assert site.deliver() == ["HTTP status 503", "", ""]
    assert (list_subjects(site.chat), list_subjects(site.pager)) == ([], ["fault", "end"])
    assert site.deliver() == []
    assert (list_subjects(site.chat), list_subjects(site.pager)) == (["fault", "end", "minor"], ["fault", "end"])
    assert not site.heartbeat.bodies


def test_a_text_that_is_always_refused_is_left_out_and_holds_up_nothing(site: Site) -> None:
    site.chat.refused_word = "DROP TABLE"
    fault = Notification(subject="fault", body="DROP TABLE", cluster="prod-a", severity="warning", status="open", id="")
    queue_notification(LocalQueue(site.cluster), site.cluster, fault)
    site.queue("end", severity="warning")
    assert site.deliver() == ["HTTP status 400", ""]
    assert site.deliver() == []
    assert list_subjects(site.chat) == ["fault", "end"]
    assert "has refused the text" in site.chat.bodies[0]["body"]


def test_a_receiver_that_refuses_each_text_loses_none(site: Site) -> None:
    site.chat.refused_word = ""
    site.queue("fault", "end", severity="warning")
    assert site.deliver() == site.deliver() == ["HTTP status 400", ""]
    site.chat.refused_word = "\0"
    assert site.deliver() == []
    assert [(message["subject"], message["body"]) for message in site.chat.bodies] == [("fault", ""), ("end", "")]


def test_a_receiver_that_does_not_answer_gets_a_message_less_and_less_often(site: Site) -> None:
    site.queue("fault", severity="warning")
    queue, attempts = LocalQueue(site.cluster), list[Notification]()
    (message,) = queue.read()
    queue.put(message.model_copy(update={"queued": message.queued - timedelta(1)}))

    def send_without_answer(notification: Notification) -> None:
        attempts.append(notification)
        raise NotAnswered("no answer")

    for _ in range(3):
        (waiting,) = deliver_messages(queue, {"chat": send_without_answer})
    assert len(attempts) == 1
    queue.put(waiting.model_copy(update={"paused_until": message.queued}))
    assert site.deliver() == []


def test_a_sender_that_was_overtaken_brings_no_message_back(site: Site) -> None:
    site.queue("fault", severity="warning")
    queue = LocalQueue(site.cluster)

    def refuse_after_another_has_sent() -> bool:
        queue.remove(queue.read()[0])
        return True

    site.chat.is_down = refuse_after_another_has_sent
    assert site.deliver() == []


def test_senders_in_parallel_send_each_message_once(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delivery, "RETRY_SECONDS", 0.01)
    subjects = [str(number) for number in range(8)]
    site.chat.is_down = lambda: len(site.chat.refused) < 3
    site.queue(*subjects, severity="warning")
    with ThreadPoolExecutor() as pool:
        assert list(pool.map(site.deliver, [60] * 4)) == [[]] * 4
    assert list_subjects(site.chat) == subjects


def test_a_short_outage_of_a_receiver_does_not_stop_the_heartbeat(site: Site) -> None:
    site.chat.is_down = lambda: True
    site.queue("fault")
    site.deliver()
    call_heartbeats(site.cluster, "there is no backup")
    assert not site.heartbeat.bodies
    call_heartbeats(site.cluster, "")
    assert len(site.heartbeat.bodies) == 1


def test_with_a_monitoring_host_the_check_leaves_the_calls_to_alertmanager(site: Site, tmp_path: Path) -> None:
    """The metrics go to a directory first, so that the host need not respond."""
    monitor = make_monitored_cluster().monitoring_host
    assert monitor
    host = replace(monitor.host, address="127.0.0.1", ssh=monitor.host.ssh.replace(port=free_port()))
    cluster = replace(
        site.cluster,
        monitoring=MonitoringSettings(textfile_directory=tmp_path),
        monitoring_host=replace(monitor, host=host),
        retries=site.cluster.retries.replace(attempts=1),
    )
    for obstacle in ("there is no backup", ""):
        with use_cluster(cluster):
            call_heartbeats(cluster, obstacle)
        metrics = (tmp_path / "etcd_flows_prod-a.prom").read_text()
        assert "heartbeat_withheld_timestamp_seconds{" in metrics
        assert ("heartbeat_timestamp_seconds{" in metrics) == (not obstacle)
    assert not site.heartbeat.bodies


def test_the_check_reports_a_receiver_that_keeps_refusing_or_lacks_its_secret(site: Site) -> None:
    site.chat.is_down = lambda: True
    site.queue("fault", severity="warning")
    site.deliver()
    (message,) = LocalQueue(site.cluster).read()
    receiver, overdue = site.cluster.receivers[0], message.model_copy(update={"queued": message.queued - timedelta(1)})
    assert receiver_finding(site.cluster, receiver, [message]).level == "ok"
    assert "HTTP status 503" in str(receiver_finding(site.cluster, receiver, [overdue]).text)
    assert "--notify none" in str(receiver_finding(site.cluster, None, [overdue]).remedy)
    slack = SlackSettings.model_construct(url=SecretRef("env", "NO_SUCH_URL"), channel="#etcd")
    assert receiver_finding(site.cluster, receiver.replace(slack=slack), []).level == "error"


@pytest.mark.parametrize(("is_worker", "level"), [(False, "warning"), (True, "error")])
def test_a_command_needs_no_secret_of_the_service(site: Site, level: str, *, is_worker: bool) -> None:
    slack = SlackSettings.model_construct(url=SecretRef("env", "NO_SUCH_URL"), channel="#etcd")
    with Run() as run:
        run.has_service, run.deployed = True, is_worker
        assert receiver_finding(site.cluster, site.cluster.receivers[0].replace(slack=slack), []).level == level


@pytest.mark.parametrize("has_state_dir", [True, False])
def test_only_a_restore_that_has_applied_its_plan_announces_its_failure(
    site: Site, tmp_path: Path, *, has_state_dir: bool
) -> None:
    unusable = site.cluster.pki.replace(state_dir=tmp_path / "prod-a.yaml/state")
    cluster = site.cluster if has_state_dir else replace(site.cluster, pki=unusable)
    restore = DisasterRestore(requested_by="alice", reason="disks lost")
    for options, has_applied in ((restore, False), (CheckCluster(deep=False), True), (restore, True)):
        with Run() as run, suppress(CommandFailed), notify_at_end(cluster, options):
            run.changed |= {"members"} if has_applied else set()
            raise CommandFailed("etcd did not stop")
    (message,) = site.pager.bodies
    assert message["subject"] == "A restore of an etcd cluster has failed (prod-a, disaster-restore)"
    assert "etcd did not stop" in message["body"]
    assert message["body"].endswith("Requested by alice: disks lost")

    with Run() as run, notify_at_end(cluster, restore):
        run.changed |= {"members"}
        announce_report(cluster, restore, ReceiverTestReport(cluster="prod-a", accepted=[], errors=[]))  # any report
    assert [(body["id"], body["status"]) for body in site.pager.bodies[1:]] == [(message["id"], "resolved")]
