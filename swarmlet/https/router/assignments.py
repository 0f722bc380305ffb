"""What only routers need: the certificates of all routes with their keys, passwords, the ACME thumbprint.

Like secrets, they are sent to a node while it has a task that uses them. The routes themselves are in the
endpoint table.
"""

from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256

from swarmlet.api import pb, taskstate
from swarmlet.api.errors import InvalidArgument
from swarmlet.https.routes.passwords import read_passwords
from swarmlet.rules.routes.certificates import served_content
from swarmlet.rules.routes.router import is_router
from swarmlet.store.certificates import certificate_for, challenge_thumbprint, coverage_of
from swarmlet.store.routes import changes_routes, routed_hosts
from swarmlet.store.store import Store
from swarmlet.store.watch import ObjectChange


class RouterSecrets:
    """Caches routers' secrets for all sessions. Implements the dispatcher's `AssignmentSource`."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._certificates: Mapping[str, pb.IssuedCertificate] | None = None
        self._passwords: dict[str, str] | None = None

    def is_affected_by(self, change: ObjectChange) -> bool:
        """Whether the change may affect the certificates, passwords or ACME thumbprint."""
        match change.current:
            case pb.Certificate():
                return change.differs(coverage_of)
            case pb.Secret():
                return True
            case pb.Cluster():
                return change.differs(lambda cluster: cluster.acme_account.thumbprint)
        return changes_routes(change)

    def new_tracker(self) -> RouterAssignments:
        return RouterAssignments(self)

    def invalidate(self) -> None:
        """Drops the cached certificates and passwords, so that their next use reads them from the store."""
        self._certificates = self._passwords = None

    @property
    def certificates(self) -> Mapping[str, pb.IssuedCertificate]:
        """The issued certificates of all routes, by a digest of their whole chain.

        Agents of every version identify a certificate only by the id sent with it. A certificate that is
        added again with its chain needs a new id, and its leaf's fingerprint would stay the same.
        """
        if self._certificates is None:
            view = self._store.view
            host_certificates = filter(None, (certificate_for(view, host) for host in routed_hosts(view)))
            self._certificates = {
                _key_of(certificate.issued): certificate.issued
                for certificate in host_certificates
                if certificate.HasField("issued")
            }
        return self._certificates

    @property
    def passwords(self) -> Mapping[str, str]:
        """Returns the password hashes for the routers, as in RoutePasswords.

        Routers refuse the requests of a route whose secret is left out.
        """
        if self._passwords is None:
            view, self._passwords = self._store.view, {}
            names = view.services.index_keys("password_secret")
            for secret in filter(None, (view.secrets.by_name(str(name)) for name in names)):
                # An automatic rollback can bring back a route whose secret has changed since.
                with suppress(InvalidArgument):
                    self._passwords[secret.spec.name] = read_passwords(secret.spec.name, secret.spec.data)
        return self._passwords

    @property
    def thumbprint(self) -> str:
        """The ACME account's thumbprint, with which routers answer challenges; empty without an account."""
        return challenge_thumbprint(self._store.view)


class RouterAssignments:
    """Tracks which certificates, passwords and ACME thumbprint one agent has been sent."""

    def __init__(self, secrets: RouterSecrets) -> None:
        self._secrets = secrets
        self.tasks: set[str] = set()
        """The node's router tasks that have not ended."""
        self._fingerprints: set[str] = set()
        self._thumbprint = ""
        self._passwords: Mapping[str, str] = {}

    def note(self, task: pb.Task) -> None:
        """Records the task if it is a router that has not ended."""
        if is_router(task) and not taskstate.is_terminal(task.status.state):
            self.tasks.add(task.id)

    def send(self, assignments: pb.Assignments) -> None:
        """Adds the certificates, passwords and ACME thumbprint that changed since the last call."""
        certificates = self._secrets.certificates if self.tasks else {}
        thumbprint = self._secrets.thumbprint if self.tasks else ""
        passwords = self._secrets.passwords if self.tasks else {}
        sent = assignments.router
        if passwords != self._passwords:
            sent.passwords.CopyFrom(pb.RoutePasswords(files=passwords))
            self._passwords = passwords
        elif certificates.keys() == self._fingerprints and thumbprint == self._thumbprint:
            return
        sent.thumbprint = self._thumbprint = thumbprint
        sent.removed_fingerprints.extend(sorted(self._fingerprints - certificates.keys()))
        for fingerprint in sorted(certificates.keys() - self._fingerprints):
            issued = certificates[fingerprint]
            sent.certificates.add(fingerprint=fingerprint, chain_pem=issued.chain_pem, key_pem=issued.key_pem)
        self._fingerprints = set(certificates)


def _key_of(issued: pb.IssuedCertificate) -> str:
    """Returns the digest by which agents identify the certificate."""
    return sha256("".join(served_content(issued)).encode()).hexdigest()
