"""The commands of the search, grouped by what they may compete for. No topic says what the results are."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from swarmlet.api import pb
from tests.sim.harness.transactions import requests as r
from tests.sim.harness.transactions.requests import Command, Incident

SECOND = 10**9
PASSWORDS = b"user:{SHA}" + b"a" * 27 + b"="
CREDENTIALS = b"RESTIC_PASSWORD=one\nSWARMLET_BACKUP_PASSPHRASE=two\n"
PRIVILEGED = r.container(privileges={"privileged": True})
BACKUPS = r.merged(backup={"cron": "0 3 1 7 *"})
ROLLS_BACK = r.merged(
    update_config={"failure_action": pb.FAILURE_ACTION_ROLLBACK, "monitor_ns": 600 * SECOND},
    rollback_config={"monitor_ns": 600 * SECOND},
)

_OF_A_NODE = "a node does the work, in several steps that are not meant to be atomic"
NOT_COVERED = {
    "exec": "it stores only its audit record",
    "prune": "it stores only its audit record",
    "export_volume": "it stores only its audit record",
    "import_volume": "it stores only its audit record",
    "export_dump": "it stores only its audit record and a one-off task",
    "run_task": "it stores only a one-off task, and lasts as long as that",
    "push_image": _OF_A_NODE,
    "remove_volume": _OF_A_NODE,
    "restore_volume": _OF_A_NODE,
    "load_volume": _OF_A_NODE,
}
"""The writing operations that no topic has, with the reason."""


class Topic(NamedTuple):
    setup: Sequence[Command]
    """They run one after the other, and must succeed."""
    commands: Mapping[str, Command | Incident]


def _payloads(kind: str) -> Topic:
    uses = r.with_payload(kind, "key")
    return Topic(
        [r.create_payload(kind, "key"), r.create(f"{kind}-idle")],
        {
            f"create a {kind}": r.create_payload(kind, "other"),
            f"create that {kind} too": r.create_payload(kind, "other", b"second"),
            f"create a user of the {kind}": r.create(f"{kind}-user", uses),
            f"add the {kind} to a service": r.update(f"{kind}-idle", uses),
            f"give the {kind} new data": r.update_payload(kind, "key", b"second"),
            f"give the {kind} other data": r.update_payload(kind, "key", b"third"),
            f"remove the {kind}": r.remove_named(kind, "key"),
        },
    )


TOPICS = {
    "ports": Topic(
        [r.create("old", r.port(8001)), r.update("old", r.port(8002)), r.create("plain")],
        {
            "publish 8001": r.create("red", r.port(8001)),
            "publish 8001 too": r.create("green", r.port(8001)),
            "publish 8001 on hosts": r.create("blue", r.port(8001, publish_mode=pb.PUBLISH_MODE_HOST)),
            "publish 8001 by an update": r.update("plain", r.port(8001)),
            "roll back to 8001": r.update("old", rollback="previous"),
            "go to the revision with 8001": r.update("old", rollback="revision", revision=1),
            "publish 8002": r.create("grey", r.port(8002)),
            "remove the holder of 8002": r.remove("old"),
            "take the name of a publisher": r.create("red"),
        },
    ),
    "chosen ports": Topic(
        [r.create("silent")],
        {
            "publish any port": r.create("any", r.port(0)),
            "publish 30000": r.create("exact", r.port(30000)),
            "publish 30000 by an update": r.update("silent", r.port(30000)),
        },
    ),
    "automatic rollbacks": Topic(
        [
            r.create_payload("config", "former"),
            r.create("shop", r.replicas(1), r.port(8101), r.with_payload("config", "former"), ROLLS_BACK),
            r.update("shop", r.cleared("task_template"), r.image("ok:2"), r.port(8102)),
        ],
        {
            "a task of the release fails": r.end_tasks("shop"),
            "publish the former port": r.create("heir", r.port(8101)),
            "publish the former port too": r.create("rival", r.port(8101)),
            "remove the former config": r.remove_named("config", "former"),
        },
    ),
    "routes": Topic(
        [r.create_payload("secret", "users", PASSWORDS), r.create("site")],
        {
            "route a name": r.create("front", r.route("a.test")),
            "route that name by an update": r.update("site", r.route("a.test")),
            "publish 80": r.create("proxy", r.port(80)),
            "redirect b to c": r.create("b", r.route("b.test", redirect_to="https://c.test")),
            "redirect c to b": r.create("c", r.route("c.test", redirect_to="https://b.test")),
            "route with passwords": r.create("admin", r.route("d.test", basic_auth="users")),
            "remove the passwords": r.remove_named("secret", "users"),
        },
    ),
    "secrets": _payloads("secret"),
    "configs": _payloads("config"),
    "variables": Topic(
        [r.create_payload("secret", "token"), r.create("reader", r.with_payload("secret", "token"))],
        {
            "read the secret as a variable": r.create("app", r.with_payload("secret", "token", env=["T"])),
            "give the secret binary data": r.update_payload("secret", "token", b"\0"),
            "scale its user": r.update("reader", r.replicas(1)),
            "check its user": r.check("reader"),
            "remove its user": r.remove("reader"),
        },
    ),
    "networks": Topic(
        [r.create_network("back"), r.create("loner")],
        {
            "create a subnet": r.create_network("one", subnet="10.70.0.0/24", vxlan_id="5000"),
            "create an overlapping subnet": r.create_network("two", subnet="10.70.0.0/16"),
            "create that VXLAN id too": r.create_network("three", subnet="10.71.0.0/24", vxlan_id="5000"),
            "take the name of a network": r.create_network("one"),
            "create a member": r.create("member", r.on_network("back")),
            "join the network": r.update("loner", r.on_network("back")),
            "reserve names": r.reserve_names("stack", "back", "api"),
            "remove the network": r.remove_named("network", "back"),
        },
    ),
    "ingress": Topic(
        [],
        {
            "remove ingress": r.remove_named("network", "ingress"),
            "publish 8201": r.create("kiosk", r.port(8201)),
            "create an ingress": r.create_network("entry", ingress=True),
        },
    ),
    "no ingress": Topic(
        [r.remove_named("network", "ingress")],
        {
            "create the first ingress": r.create_network("first", ingress=True),
            "create a second ingress": r.create_network("second", ingress=True),
            "publish 8301": r.create("stall", r.port(8301)),
        },
    ),
    "settings": Topic(
        [r.update_cluster(r.merged(allowed_privileges=["privileged"])), r.create_token("ann")],
        {
            "forbid privileges": r.update_cluster(r.cleared("allowed_privileges")),
            "create a privileged service": r.create("root", PRIVILEGED),
            "create a token": r.create_token("bob"),
            "create that token too": r.create_token("bob"),
            "remove a token": r.constant("remove_access_token", pb.RemoveAccessTokenRequest(name="ann")),
            "record a backup": r.constant("record_backup", pb.RecordBackupRequest()),
        },
    ),
    "repository": Topic(
        [r.create_payload("secret", "restic", CREDENTIALS)],
        {
            "set the repository": r.update_cluster(
                r.merged(backup={"repository": "s3:https://s3.test/bucket", "secret": "restic"})
            ),
            "mount the credentials": r.create("thief", r.with_payload("secret", "restic")),
            "spoil the credentials": r.update_payload("secret", "restic", b"nothing"),
            "remove the credentials": r.remove_named("secret", "restic"),
        },
    ),
    "backups": Topic(
        [
            r.create_payload("secret", "vault", CREDENTIALS),
            r.update_cluster(r.merged(backup={"repository": "s3:https://s3.test/bucket", "secret": "vault"})),
            r.create("files", r.with_volume("files")),
        ],
        {
            "end all backups": r.update_cluster(r.cleared("backup")),
            "create a service with backups": r.create("db", r.with_volume("db"), BACKUPS),
            "add backups to a service": r.update("files", BACKUPS),
            "back up a service": r.constant("start_backup", pb.StartBackupRequest(services=["files"])),
        },
    ),
    "volumes": Topic(
        [r.claim("spare", "m0")],
        {
            "claim for a replica": r.claim("data", "w0", replica=1),
            "claim for another replica": r.claim("data", "w0", replica=2),
            "claim elsewhere": r.claim("spare", "w0"),
            "release the claim": r.constant("release_volume", pb.ReleaseVolumeRequest(name="spare")),
            "remove the node": r.constant("remove_node", pb.RemoveNodeRequest(node_id="w0", force=True)),
            "label the node": r.update_node("w0", r.merged(labels={"disk": "fast"})),
        },
    ),
    "moves": Topic(
        [r.create("store", r.replicas(1), r.with_volume("rows")), r.claim("rows", "m1", force=True)],
        {
            "move the volume": r.constant("move_volume", pb.MoveVolumeRequest(name="rows", node="m2")),
            "move it elsewhere": r.constant("move_volume", pb.MoveVolumeRequest(name="rows", node="w0")),
            "update its service": r.update("store", r.image("ok:2")),
        },
    ),
    "managers": Topic([], {f"demote {name}": r.demote(name) for name in ("m0", "m1", "m2")}),
    "certificates": Topic(
        [r.constant("add_certificate", pb.AddCertificateRequest(sign_name="old.test"))],
        {
            "add a certificate": r.constant(
                "add_certificate", pb.AddCertificateRequest(sign_name="new.test")
            ),
            "add it too": r.constant("add_certificate", pb.AddCertificateRequest(sign_name="new.test")),
            "renew one": r.constant("renew_certificate", pb.RenewRouteCertificateRequest(name="old.test")),
            "remove it": r.constant("remove_certificate", pb.RemoveCertificateRequest(name="old.test")),
        },
    ),
    "webhooks": Topic(
        [
            r.create("bot", r.replicas(1), r.merged(follow_image_ns=3600 * SECOND)),
            r.create_webhook("bot", "first"),
        ],
        {
            "create a webhook": r.create_webhook("bot", "second"),
            "call the webhook": r.constant(
                "call_webhook", pb.CallWebhookRequest(digest=r.digest_of("first"))
            ),
            "remove the webhook": r.remove_webhook("bot"),
            "stop following": r.update("bot", r.cleared("follow_image_ns")),
            "record an exec": r.record_exec("bot"),
        },
    ),
    "command records": Topic(
        [r.begin_work("alpha", "m1"), r.begin_work("beta", "m2")],
        {
            "supersede a command": r.begin_work("alpha", started_at=1),
            "supersede it later": r.begin_work("alpha", started_at=2),
            "create for that command": r.create("fenced", work="alpha"),
            "create more for that command": r.create("fenced-too", work="alpha"),
            "take the restart lease": r.update_work("alpha", turn="m1"),
            "take the restart lease too": r.update_work("beta", turn="m2"),
        },
    ),
}
COMMANDS = {name: command for topic in TOPICS.values() for name, command in topic.commands.items()}
