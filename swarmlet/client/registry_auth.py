"""The user's credentials for an image's registry, for `--with-registry-auth`."""

from swarmlet.api.errors import FailedPrecondition
from swarmlet.client.errors import CliError
from swarmlet.registry.logins import login_for


def registry_auth(image: str) -> bytes:
    """Returns the image's registry credentials like `login_for`, but raises CliError."""
    try:
        return login_for(image)
    except FailedPrecondition as error:
        raise CliError(error.message) from None
