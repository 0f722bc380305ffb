"""The one cluster object: read without its secrets, updated, and its tokens and unlock key rotated."""

import random
from datetime import datetime, timedelta
from urllib.parse import urlsplit

from swarmlet.api import pb
from swarmlet.api.defaults import CLUSTER_NAME
from swarmlet.api.errors import Conflict, InvalidArgument, Unavailable
from swarmlet.api.wire import ELECTION_TICKS_MAX
from swarmlet.ca import rotation, tokens, unlockkey
from swarmlet.ca.custom_root import provided_root
from swarmlet.ca.root import CERT_EXPIRY_MIN, RootCA, is_confusable, root_digest
from swarmlet.control.base import ControlBase
from swarmlet.control.validation.admission import AdmissionChecks
from swarmlet.control.validation.privileges import validate_allowed
from swarmlet.raft.state import ENTRIES_FOR_TRANSFERS_MAX, HEARTBEAT_TICKS_MAX
from swarmlet.rules.nodes.disks import validate_cleanup
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables

NOTIFY_URL_LENGTH_MAX = 2_048


class Clusters(ControlBase):
    async def get_cluster(self, request: pb.GetClusterRequest) -> pb.GetClusterResponse:
        return pb.GetClusterResponse(cluster=self._shown(require_cluster(self.store.view)))

    async def update_cluster(self, request: pb.UpdateClusterRequest) -> pb.UpdateClusterResponse:
        """Changes the cluster's settings.

        Without a spec in the request the present one stays: rotating a token needs only the version.
        """
        if request.HasField("spec"):
            validate_cluster_spec(request.spec, self.checks, cert_expiry_min=self.cert_expiry_min)

        def update(transaction: Transaction) -> None:
            current = require_cluster(transaction.view)
            if current.version.index != request.version:
                raise Conflict("update out of sequence")
            changed = pb.Cluster()
            changed.CopyFrom(current)
            if request.HasField("spec"):
                validate_cluster_changes(request.spec, current.spec)
                for check in self.checks.cluster_change:
                    check(transaction.view, request.spec)
                changed.spec.CopyFrom(request.spec)
                _follow_ca_config(changed, now=self.now(), token_rng=self.token_rng)
            for mutate in self.checks.cluster_mutators:
                mutate(transaction.view, request, changed, self.now())
            if request.HasField("notify_url"):
                _set_notify_url(changed, request.notify_url)
            if request.release_tasks and changed.HasField("recovery"):
                changed.recovery.holds_tasks = False
            if request.resume_schedules:
                changed.ClearField("recovery")
            root_pem = current.root_ca.certificate_pem
            if request.rotate_worker_token:
                changed.join_tokens.worker = tokens.generate(root_digest(root_pem), self.token_rng)
            if request.rotate_manager_token:
                changed.join_tokens.manager = tokens.generate(root_digest(root_pem), self.token_rng)
            set_unlock_key(changed, rotate=request.rotate_unlock_key, rng=self.token_rng)
            if changed != current:
                transaction.update(changed)

        index = await self._commit(request.operation_id, update)
        cluster = self._shown(require_cluster(self.store.view))
        return pb.UpdateClusterResponse(cluster=cluster, index=index)

    async def get_unlock_key(self, request: pb.GetUnlockKeyRequest) -> pb.GetUnlockKeyResponse:
        key = require_cluster(self.store.view).unlock_key
        return pb.GetUnlockKeyResponse(unlock_key=unlockkey.to_text(key) if key else "")


def set_unlock_key(cluster: pb.Cluster, *, rotate: bool = False, rng: random.Random) -> None:
    """Creates the unlock key if the cluster's spec asks for autolock; else removes it, as Docker does."""
    if not cluster.spec.encryption_config.auto_lock_managers:
        cluster.unlock_key = b""
    elif rotate or not cluster.unlock_key:
        cluster.unlock_key = unlockkey.generate(rng)


def _set_notify_url(cluster: pb.Cluster, url: str) -> None:
    """Sets the URL for notifications.

    A new URL is notified of all current problems. Raises SwarmletError, whose text never contains the URL.
    """
    if url == cluster.notifications.url:
        return
    cluster.ClearField("notifications")
    if not url:
        return
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or not url.isprintable() or " " in url or len(url) > NOTIFY_URL_LENGTH_MAX:
        raise InvalidArgument(
            "invalid URL for --notify: expected http:// or https:// with a host, no spaces and at most "
            f'{NOTIFY_URL_LENGTH_MAX} characters, or "off"'
        )
    cluster.notifications.url = url


def require_cluster(view: Tables) -> pb.Cluster:
    """Returns the cluster object.

    Raises Unavailable while a new manager has not yet been told about the cluster.
    """
    cluster = view.cluster()
    if cluster is None:
        raise Unavailable("this manager does not know the cluster yet: try again in a moment")
    return cluster


def validate_cluster_spec(
    spec: pb.ClusterSpec, checks: AdmissionChecks, *, cert_expiry_min: timedelta = CERT_EXPIRY_MIN
) -> None:
    """Raises InvalidArgument, in Docker's words, for an invalid setting of the cluster."""
    expiry = spec.ca_config.node_cert_expiry_ns
    # 0 stands for the default.
    if expiry and expiry < cert_expiry_min / timedelta(microseconds=1) * 1000:
        raise InvalidArgument("minimum certificate expiry time is: 1h0m0s")
    if spec.raft.keep_old_snapshots:
        raise InvalidArgument(
            "old snapshots are not kept: each manager has only the latest one, so only 0 is valid; to keep "
            'earlier states, make backups with "swarmlet system backup"'
        )
    if spec.dispatcher.heartbeat_period_ns < 0:
        raise InvalidArgument("heartbeat time period cannot be a negative duration")
    validate_cleanup(spec.image_cleanup)
    for check in checks.cluster_spec:
        check(spec)
    validate_allowed(list(spec.allowed_privileges))
    if spec.name != CLUSTER_NAME:
        raise InvalidArgument("modification of cluster name is not allowed")


def validate_cluster_changes(spec: pb.ClusterSpec, before: pb.ClusterSpec) -> None:
    """Raises InvalidArgument for an invalid setting that `before` does not have.

    Invalid settings that earlier versions have stored may stay, so that other updates work.
    """
    if spec.ca_config.external_cas and spec.ca_config.external_cas != before.ca_config.external_cas:
        raise InvalidArgument(
            "external CAs are not implemented by swarmlet: the managers sign all certificates; to use your "
            'own root, run "swarmlet swarm ca --rotate --ca-cert FILE --ca-key FILE"'
        )
    for name, field, most in (
        ("ElectionTick", "election_tick", ELECTION_TICKS_MAX),
        ("HeartbeatTick", "heartbeat_tick", HEARTBEAT_TICKS_MAX),
        ("LogEntriesForSlowFollowers", "log_entries_for_slow_followers", ENTRIES_FOR_TRANSFERS_MAX),
    ):
        value = getattr(spec.raft, field)
        if value != getattr(before.raft, field) and not 0 <= value <= most:
            raise InvalidArgument(f"{name} must be between 0 (the default) and {most}")


def _follow_ca_config(cluster: pb.Cluster, *, now: datetime, token_rng: random.Random) -> None:
    """Starts or cancels a rotation of the root CA if the cluster's new spec requires it.

    As in Docker, a certificate with its key requests that root, and a changed ForceRotate a new one.
    The user's certificate and key are removed from the spec, as every later update would request
    them again. Raises InvalidArgument for a root that cannot be used; the cluster object is then
    only partly changed and must not be stored.
    """
    if not cluster.spec.HasField("ca_config"):
        return
    config = cluster.spec.ca_config
    certificate, key = config.signing_ca_cert, config.signing_ca_key
    config.ClearField("signing_ca_cert")
    config.ClearField("signing_ca_key")
    if certificate or key:
        _rotate_to(cluster, provided_root(certificate.encode(), key.encode(), now), token_rng)
    elif config.force_rotate != cluster.root_ca.last_forced_rotation:
        _begin(cluster, RootCA.create(now), token_rng)
    cluster.root_ca.last_forced_rotation = config.force_rotate


def _rotate_to(cluster: pb.Cluster, root: RootCA, token_rng: random.Random) -> None:
    """Starts a rotation to `root`, unless that is in progress. The current root cancels any rotation."""
    current = cluster.root_ca
    if root.certificate_pem == current.certificate_pem:
        if current.HasField("rotation"):
            rotation.cancel_rotation(cluster)
    elif root.certificate_pem != current.rotation.certificate_pem:
        _check_distinguishable(root, current)
        _begin(cluster, root, token_rng)


def _check_distinguishable(root: RootCA, current: pb.RootCA) -> None:
    """Refuses a root that looks like another one: verifiers may then try only the wrong one, and fail."""
    for other in (current.certificate_pem, current.rotation.certificate_pem):
        if other and is_confusable(root.certificate_pem, other):
            raise InvalidArgument(
                "the CA certificate resembles the root that it is to replace, so nodes could not tell them "
                "apart: keep that root's key, name and subject key identifier, or use a new key and "
                "identifier"
            )


def _begin(cluster: pb.Cluster, root: RootCA, token_rng: random.Random) -> None:
    """Starts a rotation to the root CA, with new join tokens."""
    digest = root.digest()
    worker, manager = tokens.generate(digest, token_rng), tokens.generate(digest, token_rng)
    rotation.begin(cluster, root, pb.JoinTokens(worker=worker, manager=manager))
