"""Commands and polling for the tests of the Helm chart."""

import subprocess
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

REPOSITORY = Path(__file__).resolve().parents[2]
CHART = REPOSITORY / "deploy/helm/flaredb"
# Only catches hangs.
TIMEOUT_S = 180

Json = dict[str, Any]
T = TypeVar("T")


class CommandError(Exception):
    """A command failed. The message has its output."""


def run(*command: str | Path, stdin: str = "") -> str:
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=2 * TIMEOUT_S)
    if done.returncode:
        raise CommandError(f"{command[0]} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def failure(action: Callable[[], object]) -> str:
    """Returns the output of a command that must fail."""
    try:
        action()
    except CommandError as error:
        return str(error)
    raise AssertionError("the command succeeded")


def eventually(what: str, attempt: Callable[[], T | None]) -> T:
    """Polls until `attempt` returns a true value."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        last = None
        try:
            if result := attempt():
                return result
        except (CommandError, OSError) as error:
            last = error
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out waiting until {what}") from last
        time.sleep(0.25)


def repeat(action: Callable[[], None]) -> None:
    """Calls `action` again and again on a thread, like a controller: an error is printed, and the next call retries."""

    def loop() -> None:
        while True:
            try:
                action()
            except Exception:
                traceback.print_exc()
            time.sleep(0.2)

    threading.Thread(target=loop, daemon=True).start()
