"""Replacing the message of a final state that Prefect has chosen.

A worker first waits for the hooks of a cancelled run, and then forces the state "Flow run was cancelled successfully"
(source: ``prefect/runner/_cancellation_manager.py``). So a hook leaves this module running as a program, which waits
for that state. An automation can't do this, since its message is fixed.
"""

import os
import subprocess
import sys
from uuid import UUID

from prefect import State
from prefect.client.orchestration import get_client
from prefect.settings import get_current_settings

from tasks.base.polling import poll_for

#: Name of the state with our message; its type stays. Under Prefect's name, automations would react a second time.
INTERRUPTED_STATE = "Interrupted"
#: Seconds to wait for a final state, and between two requests.
_WAIT_SECONDS, _POLL_SECONDS = 60.0, 0.5


def replace_final_message(run_id: UUID, message: str) -> None:
    """Wait until a run is recorded as cancelled or crashed, and give it this message; otherwise change nothing."""
    with get_client(sync_client=True) as client:
        for _ in poll_for(_WAIT_SECONDS, interval=_POLL_SECONDS):
            state = client.read_flow_run(run_id).state
            if state and (state.is_cancelled() or state.is_crashed()):
                new_state: State[None] = State(type=state.type, name=INTERRUPTED_STATE, message=message)
                client.set_flow_run_state(run_id, new_state, force=True)
                return


def replace_final_message_later(run_id: UUID, message: str) -> None:
    """Start :func:`replace_final_message` in a process that outlives this one, and return immediately."""
    process = subprocess.Popen(  # noqa: S603 - our own Python
        [sys.executable, "-P", "-m", __name__, str(run_id)],
        cwd="/",  # the worker deletes the run's directory
        env=os.environ | get_current_settings().to_environment_variables(exclude_unset=True),
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,  # the worker reads the hook's output to its end
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    assert process.stdin  # noqa: S101 - it is a pipe
    with process.stdin:
        process.stdin.write(message.encode())


if __name__ == "__main__":
    replace_final_message(UUID(sys.argv[1]), sys.stdin.buffer.read().decode())
