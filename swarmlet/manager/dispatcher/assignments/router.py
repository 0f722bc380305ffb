"""What only routers need: the certificates of all routes with their keys, and the ACME thumbprint.

Like secrets, they are sent to a node while it has a task that uses them. The routes themselves are in the
endpoint table.
"""

from __future__ import annotations

from collections.abc import Mapping

from swarmlet.api import pb, taskstate
from swarmlet.api.routes.router import is_router
from swarmlet.store.certificates import certificate_for, challenge_thumbprint
from swarmlet.store.routes import changes_routes, routed_hosts
from swarmlet.store.store import Store
from swarmlet.store.watch import Change


def concerns_routers(change: Change) -> bool:
    match change.current:
        case pb.Certificate():
            return change.differs(lambda certificate: (certificate.spec, certificate.issued.fingerprint))
        case pb.Cluster():
            return change.differs(lambda cluster: cluster.acme_account.thumbprint)
    return changes_routes(change)


class RouterSecrets:
    """Computed once for all sessions. Call `invalidate` after every change that `concerns_routers`."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._certificates: Mapping[str, pb.IssuedCertificate] | None = None

    def invalidate(self) -> None:
        self._certificates = None

    @property
    def certificates(self) -> Mapping[str, pb.IssuedCertificate]:
        """By fingerprint."""
        if self._certificates is None:
            view = self._store.view
            found = filter(None, (certificate_for(view, host) for host in routed_hosts(view)))
            self._certificates = {c.issued.fingerprint: c.issued for c in found if c.HasField("issued")}
        return self._certificates

    @property
    def thumbprint(self) -> str:
        return challenge_thumbprint(self._store.view)


class RouterAssignments:
    """What one agent has been sent."""

    def __init__(self, secrets: RouterSecrets) -> None:
        self._secrets = secrets
        self.tasks: set[str] = set()
        """The node's router tasks that have not ended."""
        self._fingerprints: set[str] = set()
        self._thumbprint = ""

    def note(self, task: pb.Task) -> None:
        if is_router(task) and not taskstate.is_terminal(task.status.state):
            self.tasks.add(task.id)

    def send(self, assignments: pb.Assignments) -> None:
        """Adds what has changed since the last call."""
        certificates = self._secrets.certificates if self.tasks else {}
        thumbprint = self._secrets.thumbprint if self.tasks else ""
        if certificates.keys() == self._fingerprints and thumbprint == self._thumbprint:
            return
        sent = assignments.router
        sent.thumbprint = self._thumbprint = thumbprint
        sent.removed_fingerprints.extend(sorted(self._fingerprints - certificates.keys()))
        for fingerprint in sorted(certificates.keys() - self._fingerprints):
            issued = certificates[fingerprint]
            sent.certificates.add(fingerprint=fingerprint, chain_pem=issued.chain_pem, key_pem=issued.key_pem)
        self._fingerprints = set(certificates)
