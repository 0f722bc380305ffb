"""Looks images up with the logins that services have stored, which no client may read."""

import asyncio
from typing import Final

from swarmlet.api import pb
from swarmlet.control.base import ControlBase
from swarmlet.control.resources.revisions import stored_login
from swarmlet.registry.pinning import PinnedImage, pin_each
from swarmlet.registry.reference import with_tag

TIMEOUT_SECONDS: Final = 10.0
"""Shorter than the client's timeout for one attempt."""


class Images(ControlBase):
    async def resolve_images(self, request: pb.ResolveImagesRequest) -> pb.ResolveImagesResponse:
        """Resolves images to digests with their services' registry logins. Skips those without a login."""
        lookups = {
            service_id: (image, login)
            for service_id, image in request.images.items()
            if (login := self._login_for(service_id, image))
        }
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                pinned = await asyncio.to_thread(pin_each, lookups.values())
        except TimeoutError:
            reason = "the registry does not answer the manager in time"
            pinned = {
                lookup: PinnedImage(with_tag(lookup[0]), reason=reason, is_unreachable=True)
                for lookup in lookups.values()
            }
        return pb.ResolveImagesResponse(
            images={service_id: pinned[lookup].to_message() for service_id, lookup in lookups.items()}
        )

    def _login_for(self, service_id: str, image: str) -> bytes:
        """Returns the service's login for the image's registry; empty if there is none."""
        service = self.store.view.services.get(service_id)
        return b"" if service is None else stored_login(self.store.view, service, image)
