"""The spec that keeps an engine from waiting for the IPAM driver of a daemon that has not started."""

import json
import stat

from swarmlet.network.plugin.ipam import install_spec, remove_spec


def test_the_plugin_spec_is_written_only_if_it_differs_and_can_be_removed_twice(tmp_path):
    directory = tmp_path / "docker/plugins"
    assert install_spec(directory)
    (spec,) = directory.iterdir()
    first, content = spec.stat(), spec.read_text()
    assert json.loads(content)["Name"] == spec.stem and first.st_mode & stat.S_IROTH

    assert install_spec(directory) and spec.stat().st_ino == first.st_ino
    spec.write_text("{}")
    assert install_spec(directory) and spec.read_text() == content

    remove_spec(directory)
    remove_spec(directory)
    assert not spec.exists()


def test_the_ipam_driver_is_unusable_without_its_plugin_spec(tmp_path):
    (tmp_path / "docker").touch()

    assert not install_spec(tmp_path / "docker/plugins")
