"""Pushes an image of the user's own engine to the swarm, for `image push` and for builds.

The image is read with the user's `docker`, so their context and DOCKER_HOST apply, and that engine needs no
way to the swarm. It is saved to a temporary file first: its name and its layers are known only at the end.
"""

import queue
import subprocess
import tempfile
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from swarmlet.api import pb
from swarmlet.api.pushed_images import platform_of, pushed_name, stores_images
from swarmlet.cli.images.archive import SavedImage, Variant, layers_to_send, write_archive
from swarmlet.cli.images.resolve import pushed_repository
from swarmlet.cli.output.screen import Display
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, DaemonError
from swarmlet.client.requests import warn
from swarmlet.registry.reference import ImageReference, with_tag
from swarmlet.transport.ttrpc.blocking import StatusCode
from swarmlet.util.quantities import format_size

_REPOSITORY_LENGTH_MAX = 128
_ATTEMPTS_MAX = 5
"""How often a push that a leader has begun is tried."""


def push_local(client: Client, image: str, display: Display) -> pb.PushedImageSpec:
    """Pushes the image's variants for the nodes' platforms. Raises CliError."""
    platforms = node_platforms(client)
    with saved_image(image) as saved:
        variants = usable_variants(image, saved, platforms)
        spec = spec_of(image, variants)
        push(client, image, spec, variants, display)
    return spec


def node_platforms(client: Client) -> list[str]:
    """The platforms of the nodes that take images, without those that only down or drained nodes have.

    Warns of each platform that is left out.
    """
    all_nodes = client.find(pb.Node)
    nodes = [node for node in all_nodes if stores_images(node)]
    if not nodes:
        raise CliError(
            "no node can take an image: that needs a Docker Engine and this version of Swarmlet; "
            'see "swarmlet node ls"'
        )
    working = [node for node in nodes if node.spec.availability != pb.NODE_AVAILABILITY_DRAIN]
    platforms = {platform_of(node) for node in working or nodes}
    candidates = [*nodes, *(node for node in all_nodes if node.status.state == pb.NODE_STATE_DOWN)]
    left_out = {
        platform_of(node) for node in candidates if node.description.engine.runtime == "docker"
    } - platforms
    explanation = "is left out, since its nodes are down or drained: run this command again when one is back"
    warn((f"the platform {platform} {explanation}" for platform in sorted(left_out)), "WARNING: ")
    return sorted(platforms)


def run_docker(arguments: Sequence[str], **options: Any) -> subprocess.CompletedProcess[bytes]:
    """Runs the user's `docker`. Raises CliError if there is none."""
    try:
        return subprocess.run(["docker", *arguments], check=False, **options)
    except OSError as error:
        raise CliError(f"cannot run docker: {error.strerror}; install Docker on this machine") from None


@contextmanager
def saved_image(image: str, image_id: str = "") -> Iterator[SavedImage]:
    """Yields the image as `docker save` wrote it to a temporary file. Raises CliError.

    With `image_id`, it is that image, even if another build has taken its name since.
    """
    try:
        reference = ImageReference.parse(image)
    except ValueError:
        raise CliError(f'invalid image name "{image}": want NAME[:TAG]') from None
    with tempfile.TemporaryFile() as file:
        # Without a tag, it would save all tags of the name.
        done = run_docker(
            ["save", image_id or str(reference.with_tag())], stdout=file, stderr=subprocess.PIPE
        )
        if done.returncode != 0:
            reason = done.stderr.decode(errors="replace").strip()
            if "no space left" in reason:
                reason += f"; it is written to {tempfile.gettempdir()}, or where TMPDIR says"
            raise CliError(f"cannot read image {image} from your Docker: {reason}")
        file.seek(0)
        yield SavedImage(image, file)


def usable_variants(image: str, saved: SavedImage, platforms: Sequence[str]) -> list[Variant]:
    """Returns the image's variants for these platforms. Warns of missing ones; raises CliError if all are."""
    lacking = [platform for platform in platforms if platform not in saved.platforms]
    if len(lacking) == len(platforms):
        raise wrong_platform_error(image, saved, platforms)
    warn_of_lacking(image, lacking)
    return [saved.variant(platform) for platform in platforms if platform not in lacking]


def wrong_platform_error(image: str, saved: SavedImage, platforms: Sequence[str]) -> CliError:
    return CliError(
        f"image {image} is for {', '.join(saved.platforms) or 'no platform'}, but the nodes are "
        f'{", ".join(platforms)}: build it with "docker build --platform {platforms[0]}"'
    )


def warn_of_lacking(image: str, platforms: Iterable[str]) -> None:
    warn(
        (f"image {image} is not for {platform}: those nodes will not run it" for platform in platforms),
        "WARNING: ",
    )


def spec_of(image: str, variants: Sequence[Variant]) -> pb.PushedImageSpec:
    """Returns the spec of a pushed image, named after the local one without its registry and tag."""
    repository = pushed_repository(image)
    if len(repository) > _REPOSITORY_LENGTH_MAX:
        raise CliError(
            f"the name of image {image} is longer than {_REPOSITORY_LENGTH_MAX} characters: "
            "give it a shorter one"
        )
    messages = [variant.to_message() for variant in variants]
    return pb.PushedImageSpec(
        name=pushed_name(repository, messages), variants=messages, local_names=[with_tag(image)]
    )


def push(
    client: Client, label: str, spec: pb.PushedImageSpec, variants: Sequence[Variant], display: Display
) -> None:
    """Pushes each variant to its nodes; `label` names it in the progress. Raises CliError."""
    try:
        for variant in variants:
            line = label if len(variants) == 1 else f"{label} ({variant.platform})"
            upload = _Upload(client, spec, variant, display, line)
            try:
                upload.run(sends_all_layers=False)
            except DaemonError as error:
                if error.code is not StatusCode.FAILED_PRECONDITION or not upload.may_lack_layers:
                    raise
                # A node may have lost a layer since it answered.
                upload.run(sends_all_layers=True)
    except CliError as error:
        raise CliError(f"cannot push image {label}: {error}") from None
    finally:
        display.close()


def renew_push(client: Client, label: str, spec: pb.PushedImageSpec, display: Display) -> bool:
    """Pushes an image again without its layers. Returns False if the nodes need them. Raises CliError.

    As in any push, the leader keeps the image for longer, and restores its missing copies.
    """
    try:
        push(client, label, spec, [Variant(variant.platform, b"", []) for variant in spec.variants], display)
    except _NotExported:
        return False
    return True


class _NotExported(Exception):
    """The nodes want the archive of a variant that has no content."""


@dataclass
class _Upload:
    """The push of one platform's variant of an image, with its retries and its progress line."""

    client: Client
    spec: pb.PushedImageSpec
    variant: Variant
    display: Display
    line: str
    sent_bytes: int = 0
    may_lack_layers: bool = False
    """Layers were left out, and no node has confirmed the image yet."""
    _attempts: int = 0
    _wanted: queue.SimpleQueue[int] | None = None
    """Tells the present attempt's thread how many layers to leave out."""
    _reading: threading.Lock = field(default_factory=threading.Lock)
    """All attempts read the same file, and the thread of an earlier one may still be running."""

    def run(self, *, sends_all_layers: bool) -> None:
        """Pushes the variant, again if the leader changes or a node loses its session.

        Repeating it is safe, also after an unknown outcome: nodes that have the image ask for nothing.
        """
        for _ in range(_ATTEMPTS_MAX - 1):
            try:
                return self._stream(sends_all_layers)
            except DaemonError as error:
                if error.code is not StatusCode.DEADLINE_EXCEEDED or not self._may_repeat():
                    raise
        return self._stream(sends_all_layers)

    def _may_repeat(self) -> bool:
        """Whether attempts are left. Also shows the retry in the progress line."""
        if self._attempts:
            self.display.show(self.line, "interrupted; trying again")
        return self._attempts < _ATTEMPTS_MAX

    def _stream(self, sends_all_layers: bool) -> None:
        """Makes the PushImage call, and shows its progress until the image is stored. Raises CliError."""
        layers = self.variant.layers
        first = pb.PushImageRequest(
            spec=self.spec,
            platform=self.variant.platform,
            layers=pb.ImageLayers(diff_ids=[layer.diff_id for layer in layers]),
            layer_bytes=[layer.size_bytes for layer in layers],
            sends_all_layers=sends_all_layers,
        )
        present_layers: queue.SimpleQueue[int] = queue.SimpleQueue()
        has_begun = False

        def attempt() -> Iterator[pb.PushImageRequest]:
            nonlocal present_layers, has_begun
            self._wanted = present_layers = queue.SimpleQueue()
            has_begun = False
            return self._requests(first, present_layers)

        self._responses = self.client.stream(
            self.client.control.PushImage, attempt, may_repeat=self._may_repeat
        )
        self._failure = "the connection was lost"
        for response in self._responses:
            self._attempts += not has_begun
            has_begun = True
            self.may_lack_layers = response.layers_present > 0
            if response.HasField("layers_present"):
                if not self.variant.config:
                    self._responses.cancel()
                    raise _NotExported
                present_layers.put(response.layers_present)
            elif response.copying_to:
                self.display.show(self.line, f"copying to {', '.join(response.copying_to)}")
            elif response.stored_on:
                sent = f"sent {format_size(self.sent_bytes, 3)}" if self.sent_bytes else "nothing to send"
                self.display.show(self.line, f"{sent}; it is on {', '.join(response.stored_on)}")
                return
        raise CliError(self._failure)

    def _requests(
        self, first: pb.PushImageRequest, present_layers: queue.SimpleQueue[int]
    ) -> Iterator[pb.PushImageRequest]:
        """Yields `first`, and then the archive's chunks without the layers that the nodes have.

        Runs in a thread of its own, and gets the number of those layers from `present_layers`.
        """
        yield first
        present = present_layers.get()
        total_bytes = sum(layer.size_bytes for layer in layers_to_send(self.variant, present))
        done_bytes = 0.0
        archive = write_archive(self.spec.name, self.variant, present)
        try:
            while True:
                with self._reading:
                    if present_layers is not self._wanted:
                        return
                    part = next(archive, None)
                if part is None:
                    break
                data, layer_bytes = part
                done_bytes += layer_bytes
                self.sent_bytes += len(data)
                text = f"sending {format_size(int(done_bytes), 3)} of {format_size(total_bytes, 3)}"
                self.display.show(self.line, text, share=done_bytes / max(1, total_bytes))
                yield pb.PushImageRequest(data=data)
        except (OSError, ValueError) as error:
            # The file is closed if the call has failed meanwhile.
            self._failure = f"cannot read its temporary file: {error}"
            self._responses.cancel()
        else:
            self.display.show(self.line, "the nodes are loading it", share=1)
