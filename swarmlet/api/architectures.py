"""The names of processor architectures. Engines report the kernel's names; images have Go's."""

from typing import Final

_GO_NAMES: Final = {"x86_64": "amd64", "aarch64": "arm64", "armv6l": "arm", "armv7l": "arm", "i686": "386"}


def go_architecture(name: str) -> str:
    return _GO_NAMES.get(name, name)


def kernel_architectures(go_name: str) -> list[str]:
    """Returns the kernel's names for a Go architecture, which are what nodes report."""
    return [name for name, mapped in _GO_NAMES.items() if mapped == go_name] or [go_name]
