"""What HTTPS and backups add to a manager. Their background jobs are listed in `Manager._lead`."""

from swarmlet.backups.control import Backups
from swarmlet.backups.scheduled.schedule import BackupSchedules
from swarmlet.https.control.certificates import RouteCertificates
from swarmlet.https.control.routes import Routes
from swarmlet.https.router.assignments import RouterSecrets
from swarmlet.https.router.controller import RouterController

CONTROLLERS = (RouterController, BackupSchedules)
ASSIGNMENT_SOURCES = (RouterSecrets,)


class FullControl(Backups, Routes, RouteCertificates):
    """The control API with the operations of the core and of all features."""
