"""Runs `cairn --json` with the credential of one tenant."""

import json
import subprocess
import threading
import time

from cinder import exception
from oslo_concurrency import lockutils
from oslo_log import log

from cairn_cinder import limits

LOG = log.getLogger(__name__)


class Client:
    """The commands and volume names of one backend."""

    def __init__(self, program, credential, tenant, timeout_s):
        self.tenant = tenant
        self.timeout_s = timeout_s
        # A command must not outlive the service, and then undo a call of the next one (OS7).
        self._prefix = ["setpriv", "--pdeathsig=KILL", program, "--json", f"--credential={credential}"]
        self._permits = threading.Semaphore(limits.COMMANDS_MAX)

    def name(self, volume):
        """Returns the name in Cairn of a Cinder volume. After a migration, `name_id` differs from `id`."""
        return f"{self.tenant}/volume-{volume.name_id}"

    def lock(self, volume):
        """Returns a context manager that serializes this service's changes of a Cinder volume."""
        return lockutils.lock(self.name(volume))

    def run(self, *arguments, tolerate=None, timeout_s=None):
        """Runs a repeatable command, and retries it while the cluster is unreachable.

        Returns the response, or None after an error of the kind `tolerate`. Raises `CairnError` for other errors.
        """
        deadline = time.monotonic() + min(timeout_s or self.timeout_s, self.timeout_s)
        while True:
            try:
                return self._run_once(arguments, deadline)
            except CairnError as error:
                if error.kind == tolerate:
                    return None
                if error.kind != "unreachable" or time.monotonic() + limits.RETRY_DELAY_S >= deadline:
                    raise
                LOG.warning("Retrying a command: %s", error)
            time.sleep(limits.RETRY_DELAY_S)

    def _run_once(self, arguments, deadline):
        command = " ".join(["cairn", *arguments])
        timed_out = CairnError("unreachable", f"`{command}` timed out", "Run `cairn status`.")
        if not self._permits.acquire(timeout=max(0, deadline - time.monotonic())):
            raise timed_out
        try:
            LOG.debug("Running %s", command)
            pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
            with subprocess.Popen([*self._prefix, *arguments], **pipes) as process:
                # Under eventlet, the timeout of `communicate` raises an exception of another class.
                timer = threading.Timer(deadline - time.monotonic(), process.kill)
                timer.start()
                try:
                    stdout, stderr = process.communicate()
                finally:
                    timer.cancel()
        finally:
            self._permits.release()
        if process.returncode == 0:
            return json.loads(stdout)
        if process.returncode < 0 and time.monotonic() >= deadline:
            raise timed_out
        raise _parse_error(command, process.returncode, stderr.decode(errors="replace"))


class CairnError(exception.VolumeBackendAPIException):
    """A failed command. `kind` is one of the error kinds of `cairn --json`, such as `not_found`."""

    def __init__(self, kind, message, hint=None):
        super().__init__(data=". ".join(filter(None, [message, hint])))
        self.kind = kind


def _parse_error(command, status, stderr):
    # Log lines may precede the error.
    for line in stderr.splitlines():
        if line.startswith('{"error"'):
            error = json.loads(line)["error"]
            return CairnError(error["kind"], error["message"], error["hint"])
    return CairnError("failed", f"`{command}` failed with status {status}", stderr.strip())
