"""Collects on the five promises: does to a cluster what "healthy" says that it would survive."""

import shutil
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import yaml

from tasks.errors import EtcdFlowsError
from tasks.machines.etcd.client import EtcdClient, connect_etcd
from tests.lab.hosts import LabHost
from tests.lab.system import LabError, wait_until
from tests.support.cli.cluster_cli import ClusterCli, lose_data
from tests.support.etcd.members import raw_client
from tests.support.robustness.site import Site, boot_in_sequence, run_on_hosts

_KEY, _VALUE = b"promised", b"kept"
_START_SECONDS = 45
_CONFIRM = ("--confirm", "prod-a")


class BrokenPromise(AssertionError):
    """A cluster that was called healthy has failed."""


class Collector:
    """A client of its own, and an operator. It has a copy of its certificate, which no fault touches."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._pki_dir = Path(tempfile.mkdtemp(dir=site.product.lab.directory))
        for name in ("ca.crt", "client.crt", "client.key"):
            shutil.copy(site.client_pki_dir / name, self._pki_dir)

    def collect(self) -> None:
        """Restart each member, reboot all hosts, replace a member, and restore all from a second machine.

        Raises:
            BrokenPromise: One of these has failed.
        """
        self.collect_on_survival()
        self.collect_on_restore()

    def collect_on_survival(self) -> None:
        """The first part of :meth:`collect`. It replaces the member on the first host, which most faults hit."""
        hosts = self._site.hosts
        self._write()
        for host in hosts:
            host.exec("systemctl kill -s KILL etcd; systemctl restart --no-block etcd", check=False)
            self._wait_for_data([host], "a restart")

        run_on_hosts(hosts, LabHost.power_cut)
        boot_in_sequence(hosts)
        self._wait_for_data(hosts, "a reboot of all hosts")

        lose_data(hosts[0])
        _run(self._site.product, "replace-member", hosts[0].name, *_CONFIRM)
        self._wait_for_data(hosts, "a replacement")

    def collect_on_restore(self) -> None:
        """The second part of :meth:`collect`."""
        hosts, product = self._site.hosts, self._site.product
        self._write()
        _run(product, "snapshot-backup")
        run_on_hosts(hosts, lose_data)
        _run(_set_up_second_machine(product), "disaster-restore", *_CONFIRM)
        self._wait_for_data(hosts, "a restore")

    def _connect(self, host: LabHost) -> EtcdClient:
        ca, cert, key = (self._pki_dir / name for name in ("ca.crt", "client.crt", "client.key"))
        return connect_etcd(f"https://{self._site.addresses[host.name]}:2379", ca, cert, key, 3.0)

    def _write(self) -> None:
        for host in self._site.hosts:
            try:
                with self._connect(host) as client:
                    client.put(_KEY, _VALUE)
            except EtcdFlowsError as error:
                raise BrokenPromise(f"a client can't write through {host.name}: {error.message!s}") from None

    def _has_data(self, host: LabHost) -> bool:
        try:
            with self._connect(host) as client:
                client.newest_revision()
                return bool(raw_client(client).get(_KEY)[0] == _VALUE)
        except EtcdFlowsError:
            return False

    def _wait_for_data(self, hosts: Sequence[LabHost], event: str) -> None:
        for host in hosts:
            try:
                wait_until(f"{host.name} serves the data after {event}", partial(self._has_data, host), _START_SECONDS)
            except LabError as error:
                raise BrokenPromise(str(error)) from None


def _run(product: ClusterCli, *words: str) -> None:
    result = product.run(*words)
    if result.code:
        messages = [error["message"] for error in result.json.get("errors", ())]
        raise BrokenPromise(f"{words[0]} has ended with {result.code}: {'; '.join(messages) or result.output[-500:]}")


def _set_up_second_machine(product: ClusterCli) -> ClusterCli:
    """It has the cluster file, with the files and the store that this names, but an empty state directory."""
    colleague = replace(product, directory=Path(tempfile.mkdtemp(dir=product.lab.directory)), disk=None)
    content = yaml.safe_load(product.file.read_text())
    content["pki"]["state_dir"] = str(colleague.state_dir)
    colleague.write(content)
    return colleague
