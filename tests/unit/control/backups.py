"""A swarm that has a repository for backups."""

from swarmlet.api.features import FEATURE_LEVEL
from tests.builders import a_cluster, a_secret

REPOSITORY = "s3:https://s3.test/bucket"
CREDENTIALS = b"RESTIC_PASSWORD=one\nSWARMLET_BACKUP_PASSPHRASE=two\n"
NIGHTLY = "0 3 * * *"


def a_swarm_with_backups(credentials=CREDENTIALS):
    """Returns a cluster with a backup repository, and the secret that holds its credentials."""
    cluster = a_cluster(feature_level=FEATURE_LEVEL)
    cluster.spec.backup.repository, cluster.spec.backup.secret = REPOSITORY, "backup"
    return cluster, a_secret("backup", credentials)
