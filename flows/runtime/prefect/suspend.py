"""Suspending a run in Prefect until a person approves its plan.

A suspended run needs no process, lock or connection: the worker, Prefect's server and its database may restart while it
waits.

Prefect's own ``suspend_flow_run`` is not used: it saves the form after the state, so that a waiting run may have none,
and its state does not say what the run waits for. Prefect's open-source server has no users: names are recorded as
typed, unless the documented proxy replaces them.
"""

import html
import uuid
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple, NoReturn
from uuid import UUID

import httpx
from prefect.client.orchestration import SyncPrefectClient, get_client
from prefect.client.schemas.objects import State
from prefect.exceptions import Pause
from prefect.input import RunInput, create_flow_run_input, keyset_from_base_key, read_flow_run_input
from prefect.runtime import flow_run
from prefect.states import Paused
from pydantic import Field, create_model

from flows.declarations.deployments import NOT_APPROVED_PREFIX
from flows.runtime.approval_model import Approval, ApprovalNeeded
from flows.runtime.notifications import APPROVAL_KIND
from flows.runtime.prefect.links import is_link_for_others
from flows.runtime.prefect.overview import update_overview_page
from flows.runtime.prefect.run import API_RETRY_SECONDS, describe_overview_page
from flows.runtime.prefect.schedules import format_late_start
from tasks.base.messages import Command
from tasks.base.output.artifacts import artifact_key, format_artifact
from tasks.base.output.blocks import Block, Notes, Text
from tasks.base.output.incidents import IncidentKey, News
from tasks.base.output.markdown import escape_markdown
from tasks.base.output.plain import format_plain, format_state_message
from tasks.base.output.progress import emit
from tasks.base.output.units import plural
from tasks.base.polling import NO_TIMEOUT, poll_for
from tasks.base.run import current_run
from tasks.errors import to_single_line
from tasks.machines.plans.model import Plan
from tasks.machines.plans.render import render_plan, render_plan_cost

#: Name of the state of a run that waits for approval, and of Prefect's event about it.
AWAITING_APPROVAL_STATE = "AwaitingApproval"
#: Name of the cancelled state of a run whose plan was rejected.
REJECTED_STATE = "Rejected"
#: Added to the key of a form's response, the key of the run's input that has the :class:`PlanText`.
PLAN_TEXT_SUFFIX = "-plan"


class PlanText(NamedTuple):
    """What `approve` shows in a terminal, in place of the form."""

    cluster: str
    lines: list[str]


class ApprovalForm(RunInput):
    """The form."""

    # Without descriptions, so that all fields are visible below the plan's summary in a window of 900 pixels. The last
    # one is required: in a smaller window, an optional one would be overlooked there.
    cluster: str = Field(
        title="To approve, type the cluster's name. To reject, close this dialog, and select Cancel in the same menu."
    )
    requested_by: str = Field(default="", title="Who you are")  # the approver; scripts know it by this name
    reason: str = Field(min_length=1, title="Reason")


def suspend_until_approved(needed: ApprovalNeeded) -> NoReturn:
    """Suspend this run until its plan is approved or the approval times out; retried until Prefect's API responds.

    Raises:
        Pause: Ends the run's process.
    """
    deadline = datetime.now(UTC) + timedelta(seconds=needed.asked.timeout_seconds)
    command = Command("approve", str(flow_run.id), cluster=str(flow_run.parameters["cluster"]))
    how_to_approve = _describe_how_to_approve(deadline, command, current_run().url)
    emit("info", "\n".join(filter(None, (how_to_approve, describe_overview_page()))))
    message = format_approval_message(needed.plan, deadline, command, current_run().url)
    # Before the state is set: a heartbeat of this process after that would make the waiting run look lost.
    news = News(needed.plan.cluster, IncidentKey("notice", needed.plan.flow), APPROVAL_KIND, message)
    current_run().report_news(news, is_patient=False)
    for _ in poll_for(NO_TIMEOUT, interval=API_RETRY_SECONDS):
        try:
            with get_client(sync_client=True) as client:
                state = _suspended(client, needed, deadline, message)
        except httpx.HTTPError:
            state = None
        if state is not None:
            break
    raise Pause(state=state)


def _suspended(
    client: SyncPrefectClient, needed: ApprovalNeeded, deadline: datetime, message: str
) -> State[Any] | None:
    """The state of the suspended run; None if it is being cancelled, which ends this process."""
    run = UUID(str(flow_run.id))
    stored_run = client.read_flow_run(run)
    now = stored_run.state
    if now is None or now.is_cancelling():
        return None
    if now.name == AWAITING_APPROVAL_STATE or now.is_cancelled():
        return now  # if it is suspended, only the response to an earlier attempt was lost
    keys = keyset_from_base_key(f"approval-{uuid.uuid4().hex}")
    form = _build_form(needed)
    form.save(keys)
    requester = needed.asked.requested_by and f"Requested by {needed.asked.requested_by}"
    blocks = [Notes([to_single_line(note) for note in (needed.why_again, requester, needed.asked.reason) if note])]
    lines = format_plain([*blocks, *render_plan(needed.plan)]).splitlines()
    create_flow_run_input(keys["response"] + PLAN_TEXT_SUFFIX, [*PlanText(needed.plan.cluster, lines)], run)
    client.update_flow_run(run, name=NOT_APPROVED_PREFIX + stored_run.name.removeprefix(NOT_APPROVED_PREFIX))
    with suppress(httpx.HTTPError):  # the run has to wait all the same
        update_overview_page(client)
    state: State[Any] = Paused(
        name=AWAITING_APPROVAL_STATE,
        message=message,
        pause_expiration_time=deadline,
        reschedule=True,
        pause_key=needed.question,
    )
    state.state_details.run_input_keyset = {str(name): key for name, key in keys.items()}
    # The state is forced: in an ordinary transition the server removes the form (since 3.9; source:
    # HandlePausingFlows).
    return client.set_flow_run_state(run, state, force=True).state


def read_last_approval(expired: str) -> tuple[Approval | None, str, str, str, float]:
    """The fields of :class:`ApprovalRequest` from ``answer`` on: the form that resumed this run, or why none counts.

    An approval is valid for one attempt that starts soon after it: a run that failed or found no worker has to be
    approved again. One whose worker was lost before the attempt started does not.
    """
    with get_client(sync_client=True) as client:
        states = client.read_flow_run_states(UUID(str(flow_run.id)))
    states.sort(key=lambda state: state.timestamp)
    ends = [state for state in states if state.is_final() and not state.is_crashed()]
    attempts = [
        state for state in states if state.name == AWAITING_APPROVAL_STATE or state.is_running() or state in ends
    ]
    if len(attempts) < 2 or attempts[-2].name != AWAITING_APPROVAL_STATE:
        return None, "", "", expired, 0.0
    resumed = states[states.index(attempts[-2]) + 1]
    if late := format_late_start(resumed.timestamp, attempts[-1].timestamp):
        return None, "", "", f"the approval has expired: no worker was available until {late} after it was given", 0.0
    details = attempts[-2].state_details
    answer: Any = read_flow_run_input((details.run_input_keyset or {})["response"])
    digest, _, snapshot = (details.pause_key or "").partition("\n")
    form = ApprovalForm(**answer) if answer else None
    answer = Approval(form.cluster, form.reason.strip(), form.requested_by.strip()) if form else None
    return answer, digest, snapshot, "", attempts[-2].timestamp.timestamp() if answer else 0.0


def _build_form(needed: ApprovalNeeded) -> type[ApprovalForm]:
    """The form, filled in with what is known. Prefect's own function for that loses the titles of the fields."""
    fields, request = ApprovalForm.model_fields, needed.asked
    # The server then refuses another name, and the dialog stays open with all that was typed.
    name_pattern = rf"^\s*{needed.plan.cluster.replace('.', '[.]')}\s*$"
    changes: dict[str, Any] = {"cluster": (str, Field(pattern=name_pattern, title=fields["cluster"].title))}
    if request.reason:
        changes["reason"] = (str, Field(default=request.reason, min_length=1, title=fields["reason"].title))
    description = format_approval_dialog(needed.plan, needed.why_again, request.requested_by)
    return create_model("Approval", __base__=ApprovalForm, **changes).with_initial_data(description=description)


def format_approval_dialog(plan: Plan, why_again: str, requested_by: str = "") -> str:
    """Return the Markdown above the fields of the form: the plan's summary, and its notes, which a click unfolds.

    Args:
        why_again: Why an earlier approval is not valid; empty if there was none.
        requested_by: Who has started the run; empty if that is unknown.
    """
    parts = []
    if why_again:
        parts.append(f"**{escape_markdown(why_again)}**\n")
    if plan.summary:  # the dialog's own title names the run, and with it the cluster
        parts.append(format_artifact([plan.summary.lines]))
    else:
        parts.append(format_artifact(_render_phases(plan)))
    title = f"Read {plural(len(plan.notes), 'note')} before you approve" if plan.notes else "Details"
    artifact = artifact_key(f"{plan.flow}-plan", plan.cluster)
    # A note may quote keys, which any client of the cluster can choose.
    notes = [to_single_line(note) for note in plan.notes]
    facts = [to_single_line(note) for note in plan.all_notes if note not in plan.notes]
    details = format_artifact([Notes(notes), Text(f"Details; every step is in the artifact {artifact}:"), Notes(facts)])
    requester = f". Requested by {html.escape(to_single_line(requested_by))}" if requested_by else ""
    parts.append(f"<details><summary><b>{title}</b>{requester}</summary>\n\n{details}\n</details>\n")
    return "\n".join(parts)


def format_approval_message(plan: Plan, deadline: datetime, command: Command, run_url: str) -> str:
    """Return the message of a waiting run's state, which is also the text of the notification.

    Args:
        command: Shows the plan, and how to approve it.
        run_url: The page of the run; empty if it is unknown.
    """
    notes = Notes([to_single_line(note) for note in plan.notes], label="note")
    how_to_approve = Text(_describe_how_to_approve(deadline, command, run_url))
    return format_state_message([*render_plan_cost(plan), *_render_phases(plan), notes, how_to_approve], failed=False)


def _render_phases(plan: Plan) -> list[Block]:
    """What a plan without a summary does, in one line."""
    if plan.summary:
        return []
    phases = "; ".join(phase.name for phase in plan.phases)
    return [Text(f"{plan.cluster}: {plan.flow} will: {phases}")]


def _describe_how_to_approve(deadline: datetime, command: Command, run_url: str) -> str:
    page = run_url if is_link_for_others(run_url) else "the page of this run"
    return (
        f"Waiting for approval until {deadline:%Y-%m-%d %H:%M} UTC. This plan has changed nothing, and without "
        f"approval it won't. To approve or reject it, select Resume or Cancel in the menu of {page} or run: {command!s}"
    )
