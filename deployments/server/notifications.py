"""Register our automations, each with those who get its messages.

The block of ``--notify`` gets the messages about all clusters. A receiver gets the server's own messages about the
clusters whose files name it, through its own copies of the automations: Prefect compares each event with each
automation, so these are per receiver, not per cluster. Their descriptions list the clusters, since the files of some
may be on another machine.
"""

import hashlib
import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any
from uuid import UUID

from prefect.blocks.core import Block
from prefect.client.orchestration import SyncPrefectClient
from prefect.client.schemas.actions import BlockDocumentUpdate
from prefect.events.actions import CallWebhook, DoNothing, SendNotification
from prefect.events.schemas.automations import AutomationCore, EventTrigger
from prefect.events.schemas.events import ResourceSpecification
from prefect.exceptions import ObjectNotFound

from deployments.server.automations import AutomationSpec, missing_worker_automations, select_tags
from deployments.server.receivers import build_receiver_blocks
from deployments.server.register import run_requests_in_parallel
from deployments.server.specs import RegistrationChange, diff_registrations
from flows.declarations.options import SHARED_DEPLOYMENT_TAG
from flows.runtime.prefect.audiences import (
    AUDIENCE_MARK,
    AUTOMATION_PREFIX,
    Audience,
    MessageStyle,
    list_audiences,
    read_automations,
)
from flows.runtime.prefect.blocks import read_secret_block
from flows.runtime.prefect.links import is_link_for_others
from flows.runtime.prefect.message_queue import SharedQueue
from flows.runtime.prefect.overview import find_overview_page, format_overview_url, update_overview_page
from flows.runtime.prefect.server_messages import ServerMessage, start_following_server
from tasks.base.config.cluster import Cluster
from tasks.base.config.monitoring import AlertReceiver
from tasks.base.config.secrets import set_secret_block_reader
from tasks.base.messages import Message
from tasks.base.notifications.delivery import list_notified_receivers
from tasks.base.output.incidents import NOTIFY_RECEIVER, Notification
from tasks.base.output.progress import emit
from tasks.errors import InputError

_DESCRIPTION = "made by etcd-flows"
#: This automation and its copies, which all receivers have, note the audiences.
_NOTING_NAME = f"{AUTOMATION_PREFIX}run crashed"
#: Separates the name of an automation from that of the receiver for which it is a copy.
_COPY_MARK = " -> "
#: Stands for a block that a plan would create.
_NEW_BLOCK = UUID(int=0)


def register_automations(
    client: SyncPrefectClient,
    automations: Sequence[AutomationSpec],
    notify: str,
    *,
    clusters: Mapping[str, Cluster] | None = None,
    remove: Collection[str] = (),
    pool: str = "",
    plan_only: bool = False,
) -> dict[str, RegistrationChange]:
    """Update the server's automations, and the blocks of the receivers; returns the (planned) changes by name.

    Args:
        notify: Notification block, ``type/name`` as in `prefect block ls`. Empty keeps the current one; `none` ends it.
        clusters: The clusters that are registered, by the names of their files. What others have is kept.
        remove: Names of the files of clusters that are unregistered.
        pool: The work pool of the clusters.

    Raises:
        InputError: The notification block does not exist.
    """
    clusters = clusters or {}
    registered = {existing.name: existing for existing in read_automations(client)}
    block = _find_notification_block(client, notify, plan_only) if notify else _get_current_block(registered.values())
    previous = [audience for audience in list_audiences(registered.values()) if audience.receiver != NOTIFY_RECEIVER]
    audiences = _update_audiences(client, previous, clusters, remove, pool, plan_only)
    link = format_overview_url(find_overview_page(client) or (None if plan_only else update_overview_page(client)))
    built = build_automations(automations, block, audiences, link, is_block_a_pager=_is_pager(client, block))
    desired = {automation.name: automation for automation in built}
    own_files = {*clusters, *remove}

    def is_foreign(name: str) -> bool:
        kind, _, owner = name.removeprefix(AUTOMATION_PREFIX).removesuffix(": resolved").partition(": ")
        return kind == "no worker" or (kind == "backup missed" and owner not in own_files)

    plan = diff_registrations(
        {name: automation.description for name, automation in desired.items()},
        {name: automation.description for name, automation in registered.items()},
        is_foreign,
    )

    def apply_change(name: str) -> None:
        if plan[name] == "remove":
            client.delete_automation(registered[name].id)
        elif plan[name] == "change":
            # An automation that was disabled in the UI stays disabled.
            update = desired[name].model_copy(update={"enabled": registered[name].enabled})
            client.update_automation(registered[name].id, update)
        else:
            client.create_automation(desired[name])

    if not plan_only:
        start_following_server(client)
        run_requests_in_parallel([name for name, change in plan.items() if change != "keep"], apply_change)
        if notify == "none":
            queue = SharedQueue(client, NOTIFY_RECEIVER)
            for message in queue.read():
                queue.remove(message)
        for unused_block in _collect_blocks(previous) - _collect_blocks(audiences):
            with suppress(ObjectNotFound):
                client.delete_block_document(unused_block)
    return plan


def build_automations(
    automations: Iterable[AutomationSpec],
    block: UUID | None,
    audiences: Sequence[Audience] = (),
    link: str = "",
    *,
    is_block_a_pager: bool = False,
) -> Iterator[AutomationCore]:
    """Yield the automations for Prefect's API.

    Args:
        block: That of ``--notify``.
        link: URL of the overview page; empty if it is unknown.
        is_block_a_pager: Whether each message to that block opens an incident, so that it must not get their ends.
    """
    footer = f"\nAll clusters: {link}" if is_link_for_others(link) else ""
    style: MessageStyle = "opening" if is_block_a_pager else "text"
    notified = None
    if block:
        notified = Audience(name="notify", receiver=NOTIFY_RECEIVER, style=style, blocks=[block], footer=footer)
    for automation in automations:
        message = automation.to_notification().model_copy(update={"body": automation.body + footer})
        actions = list[Any](automation.actions)
        is_sent = bool(automation.subject) and not automation.ends
        if block and is_sent:
            actions.append(_build_action(block, automation.subject, message.body))
        for audience in audiences if is_sent else ():
            is_concerned = automation.cluster in ("", *audience.clusters) and automation.pool in ("", audience.pool)
            if is_concerned and audience.wants(message):
                action = _build_receiver_action(audience, message, is_about_pool=bool(automation.pool))
                if automation.cluster or automation.pool:
                    actions.append(action)
                else:
                    name = f"{automation.name}{_COPY_MARK}{audience.name.removeprefix('etcd-flows-')}"
                    yield _build_automation(
                        name, _limit_trigger(automation, audience), [action], _note(automation, audience)
                    )
        report = ServerMessage(
            notification=automation.to_notification(),
            title=automation.subject,
            file=automation.cluster,
            pool=automation.pool,
        )
        note = _note(automation, notified) + (f"\n{report.model_dump_json()}" if automation.subject else "")
        yield _build_automation(automation.name, automation.trigger, actions, note)


def _note(automation: AutomationSpec, audience: Audience | None) -> str:
    return f"{AUDIENCE_MARK}{audience.model_dump_json()}" if audience and automation.name == _NOTING_NAME else ""


def _build_automation(name: str, trigger: EventTrigger, actions: list[Any], note: str) -> AutomationCore:
    parts = [trigger.model_dump(), [action.model_dump() for action in actions]]
    text = json.dumps(parts, default=lambda value: sorted(value) if isinstance(value, set) else str(value))
    return AutomationCore(
        name=name,
        enabled=True,
        description=f"{_DESCRIPTION}; version {hashlib.sha256(text.encode()).hexdigest()[:12]}{note}",
        trigger=trigger,
        actions=actions or [DoNothing(type="do-nothing")],
    )


def _build_action(block: UUID, subject: str, body: str) -> SendNotification:
    return SendNotification(type="send-notification", block_document_id=block, subject=subject, body=body)


def _build_receiver_action(
    audience: Audience, message: Notification, *, is_about_pool: bool
) -> SendNotification | CallWebhook:
    subject, body, block = message.subject, message.body, audience.choose_block(message)
    if audience.style == "json" and is_about_pool:
        return _build_action(audience.blocks[-1], subject, body)
    if audience.style == "json":
        return _build_json_action(block, message.to_json())
    if audience.style == "slack":  # Slack would read <!channel> and links in what a host has reported
        escape = "replace('&', '&amp;') | replace('<', '&lt;') | replace('>', '&gt;')"
        body = f"{{% filter {escape} %}}*{subject}*\n{body}{{% endfilter %}}"
    return _build_action(block, subject, body)


def _build_json_action(block: UUID, templates: Mapping[str, str]) -> CallWebhook:
    fields = (f'"{name}": {{% filter tojson %}}{template}{{% endfilter %}}' for name, template in templates.items())
    return CallWebhook(type="call-webhook", block_document_id=block, payload=f"{{ {', '.join(fields)} }}")


def _limit_trigger(automation: AutomationSpec, audience: Audience) -> EventTrigger:
    """The trigger for only the clusters of an audience. Prefect can't tell whose the run of a shared deployment is."""
    trigger = automation.trigger
    tags = ResourceSpecification(select_tags(*sorted(audience.clusters), SHARED_DEPLOYMENT_TAG))
    related = trigger.match_related if isinstance(trigger.match_related, list) else []
    return trigger.model_copy(update={"match_related": [*related, tags]})


def _collect_blocks(audiences: Iterable[Audience]) -> set[UUID]:
    return {block for audience in audiences for block in audience.blocks}


def _name_audience(receiver: AlertReceiver, pool: str) -> str:
    """Return the start of the names of a receiver's blocks. Another pool may have other secrets for its references."""
    digest = hashlib.sha256(f"{pool} {receiver.model_dump()}".encode()).hexdigest()[:8]
    return f"etcd-flows-{receiver.name}-{digest}".lower().replace("_", "-").replace(".", "-")


def _update_audiences(
    client: SyncPrefectClient,
    previous: Iterable[Audience],
    clusters: Mapping[str, Cluster],
    remove: Collection[str],
    pool: str,
    plan_only: bool,
) -> list[Audience]:
    """Save the blocks of the clusters' receivers, and return the audiences of all clusters on the server."""
    set_secret_block_reader(read_secret_block)
    audiences = {audience.name: audience.model_copy(deep=True) for audience in previous}
    for audience in audiences.values():
        for file in (*clusters, *remove):
            audience.clusters.pop(file, None)
    files_by_receiver = dict[AlertReceiver, list[str]]()
    for file, cluster in clusters.items():
        for receiver in list_notified_receivers(cluster):
            files_by_receiver.setdefault(receiver, []).append(file)
    for receiver, files in files_by_receiver.items():
        name = _name_audience(receiver, pool)
        try:
            style, blocks = build_receiver_blocks(receiver, missing_worker_automations(pool)[0].to_notification())
        except InputError as error:  # no reason to leave a cluster without backups
            state = (
                "keeps its previous secret" if name in audiences else "is not notified of crashes or a missing worker"
            )
            emit("warning", Message(f"the receiver {receiver.name} {state}: ", error.text))
        else:
            suffixes = ("", "-no-worker") if style == "json" else ("", "-warning", "-resolve")
            audiences[name] = Audience(
                name=name,
                pool=pool,
                style=style,
                is_critical_only=receiver.severity == "critical",
                blocks=[
                    _save_block(client, name + suffix, block, plan_only)
                    for suffix, block in zip(suffixes, blocks, strict=False)
                ],
                clusters=audiences[name].clusters if name in audiences else {},
            )
        if name in audiences:
            names = audiences[name].clusters | {file: clusters[file].name for file in files}
            audiences[name].clusters, audiences[name].receiver = dict(sorted(names.items())), receiver.name
    return [audiences[name] for name in sorted(audiences) if audiences[name].clusters]


def _save_block(client: SyncPrefectClient, name: str, block: Block, plan_only: bool) -> UUID:
    if not plan_only:
        return block.save(name, overwrite=True)  # type: ignore[return-value]  # it is synchronous outside of a loop
    with suppress(ObjectNotFound):
        return client.read_block_document_by_name(name, block.get_block_type_slug(), include_secrets=False).id
    return _NEW_BLOCK


def _get_current_block(automations: Iterable[AutomationCore]) -> UUID | None:
    """Id of the block of ``--notify``; None if there is none."""
    crash = next((item for item in automations if item.name == _NOTING_NAME), None)
    actions = crash.actions if crash else []
    return next((action.block_document_id for action in actions if isinstance(action, SendNotification)), None)


def _is_pager(client: SyncPrefectClient, block: UUID | None) -> bool:
    with suppress(ObjectNotFound):
        block_type = block and client.read_block_document(block, include_secrets=False).block_type
        return bool(block_type and block_type.slug in ("pager-duty-webhook", "opsgenie-webhook"))
    return False


def _find_notification_block(client: SyncPrefectClient, notify: str, plan_only: bool) -> UUID | None:
    if notify == "none":
        return None
    slug, slash, name = notify.partition("/")
    missing = InputError(
        f"there is no notification block {notify!r}",
        state="notifications are sent as before",
        remedy="create it in Prefect's UI, or use a name from `prefect block ls`, such as slack-webhook/on-call",
    )
    if not slash:
        raise missing
    try:
        document = client.read_block_document_by_name(name, slug, include_secrets=False)
    except ObjectNotFound as error:
        raise missing from error
    settings = json.dumps(document.data)
    has_content = document.data.get("json_data") or document.data.get("form_data") or "{{" in settings
    if slug == "custom-webhook" and not has_content and not plan_only:
        content = {"json_data": {"subject": "{{subject}}", "body": "{{body}}"}, "form_data": None}
        client.update_block_document(document.id, BlockDocumentUpdate(data=content, merge_existing_data=True))
        emit("info", f"{notify} would have sent empty requests; it now sends JSON with `subject` and `body`")
    return document.id
